// Tells a recreated stream from a copy of the former one, such as a promoted mirror. Pure.
//
// Both have another creation time and may lack the worker's consumers. But a copy's messages keep
// their times, and the worker may have handled them. So a stream is only new if its first message
// was stored after the replica's last look at the former one.

package mnc

import "time"

type kinship string

const (
	sameStream   kinship = "same"
	newStream    kinship = "new"
	copiedStream kinship = "copy"
)

// look has a stream's creation time, and the server's time at which that stream still existed.
type look struct {
	createdS int64
	at       time.Time
}

func lookAt(stream *streamState) *look { return &look{stream.Created.Unix(), stream.Now} }

// extend adds the time of one of the stream's deliveries, or of a consumer's answer.
func (l *look) extend(at time.Time) {
	if at.After(l.at) {
		l.at = at
	}
}

func (l *look) compare(stream *streamState) kinship {
	first := stream.State.First
	if stream.State.Messages == 0 {
		first = stream.Now
	}
	switch {
	case stream.Created.Unix() == l.createdS:
		return sameStream
	case first.After(l.at):
		return newStream
	}
	return copiedStream
}
