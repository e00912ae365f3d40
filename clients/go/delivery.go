// What JetStream delivers: a message with its metadata, the state of its stream, and the link from
// an event to the previous one.

package mnc

import (
	"cmp"
	"context"
	"math"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// delivery is a message with the position after it.
type delivery struct {
	message  *message
	position position
}

// message is a jetstream.Msg. Acknowledging it has no effect: a position or a worker takes that role.
type message struct {
	reply    *nats.Msg
	metadata *nats.MsgMetadata
	seq      int64
}

// toMessage fails unless reply is the consumer's delivery with this number.
func toMessage(reply *nats.Msg, number int) (*message, error) {
	metadata, err := reply.Metadata()
	if err != nil || int(metadata.Sequence.Consumer) != number {
		return nil, unavailable("messages from NATS were lost in transit and must be read again")
	}
	return &message{reply, metadata, int64(metadata.Sequence.Stream)}, nil
}

func (m *message) Metadata() (*jetstream.MsgMetadata, error) {
	return &jetstream.MsgMetadata{
		Sequence:     jetstream.SequencePair{Consumer: m.metadata.Sequence.Consumer, Stream: m.metadata.Sequence.Stream},
		NumDelivered: m.metadata.NumDelivered,
		NumPending:   m.metadata.NumPending,
		Timestamp:    m.metadata.Timestamp,
		Stream:       m.metadata.Stream,
		Consumer:     m.metadata.Consumer,
		Domain:       m.metadata.Domain,
	}, nil
}

// replyFor returns the subject for answering another message of the same consumer.
func (m *message) replyFor(seq, consumerSeq int64) string {
	tokens, at := strings.Split(m.Reply(), "."), 4
	if len(tokens) > 9 { // the longer form also has a domain and an account
		at = 6
	}
	copy(tokens[at:], []string{"1", strconv.FormatInt(seq, 10), strconv.FormatInt(consumerSeq, 10)})
	return strings.Join(tokens, ".")
}

// isTransient says whether the stream removes the message regardless of its limits, as it does markers.
func (m *message) isTransient() bool {
	return m.header("Nats-Rollup") != "" || m.header("Nats-TTL") != ""
}

func (m *message) stored() time.Time                { return m.metadata.Timestamp }
func (m *message) pending() int64                   { return int64(m.metadata.NumPending) }
func (m *message) consumerSeq() int64               { return int64(m.metadata.Sequence.Consumer) }
func (m *message) deliveries() int                  { return int(m.metadata.NumDelivered) }
func (m *message) pin() string                      { return m.header("Nats-Pin-Id") }
func (m *message) header(name string) string        { return m.reply.Header.Get(name) }
func (m *message) Data() []byte                     { return m.reply.Data }
func (m *message) Headers() nats.Header             { return m.reply.Header }
func (m *message) Subject() string                  { return m.reply.Subject }
func (m *message) Reply() string                    { return m.reply.Reply }
func (m *message) Ack() error                       { return nil }
func (m *message) DoubleAck(context.Context) error  { return nil }
func (m *message) Nak() error                       { return warnOfNoEffect("Nak") }
func (m *message) NakWithDelay(time.Duration) error { return warnOfNoEffect("Nak") }
func (m *message) InProgress() error                { return nil }
func (m *message) Term() error                      { return warnOfNoEffect("Term") }
func (m *message) TermWithReason(string) error      { return warnOfNoEffect("Term") }

var warnedMethods sync.Map

// warnOfNoEffect returns nil, because a program may treat an error as fatal.
func warnOfNoEffect(method string) error {
	if _, hasWarned := warnedMethods.LoadOrStore(method, true); !hasWarned {
		warnf("%s() has no effect on this message: to have a change retried, "+
			"use a Worker and return an error from its handler", method)
	}
	return nil
}

// streamState is the answer to STREAM.INFO. Times are the server's.
type streamState struct {
	Config  jetstream.StreamConfig
	Cluster struct{ Name, Leader string }
	Created time.Time
	Now     time.Time `json:"ts"`
	State   struct {
		Messages int64
		FirstSeq int64     `json:"first_seq"`
		First    time.Time `json:"first_ts"`
		LastSeq  int64     `json:"last_seq"`
		// Subjects has the subject that the request asked about, if that has a message.
		Subjects map[string]int64
	}
}

func (s *streamState) maxAge() time.Duration { return cmp.Or(s.Config.MaxAge, math.MaxInt64) }

func (s *streamState) isExpired(stored time.Time) bool {
	return s.Config.MaxAge > 0 && s.Now.Sub(stored) >= s.Config.MaxAge
}

// evicts says whether a limit on size or count removes the oldest messages.
func (s *streamState) evicts() bool {
	return s.Config.Discard == jetstream.DiscardOld && max(s.Config.MaxMsgs, s.Config.MaxBytes) > 0
}

// isCompacted says whether a message replaces earlier ones with its subject, as in a key-value bucket.
func (s *streamState) isCompacted() bool { return s.Config.MaxMsgsPerSubject > 0 }

func (s *streamState) hasMarkers() bool { return s.Config.AllowAtomicPublish }

// hasPinning says whether the server is 2.11 or newer, which also introduced its version metadata.
func (s *streamState) hasPinning() bool { return s.Config.Metadata["_nats.level"] != "" }

func (s *streamState) keepsReadMessages() bool { return s.Config.Retention == jetstream.LimitsPolicy }

func (s *streamState) removesSingleMessages() bool { return s.isCompacted() || !s.keepsReadMessages() }

// link states that the last event with the filter events was the one at previous. The zero value
// stands for no link.
type link struct {
	events   string
	previous int64
}

// resolveLink returns a sequence number. A negative link is relative to the message that has it.
func resolveLink(link, seq int64) int64 {
	if link < 0 {
		return seq + link
	}
	return link
}
