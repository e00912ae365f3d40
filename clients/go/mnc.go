// Package mnc is for consumers of mnc: it follows a collection, reads large payloads, and finds
// documents by key.
package mnc

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// ErrChangesLost says that messages after the position may have expired, or that the stream was
// deleted and made again.
var ErrChangesLost = errors.New("the stream may lack changes after the position")

var errNothingNew = errors.New("nothing is new")

// Follower reads a stream in order.
type Follower struct {
	JetStream       jetstream.JetStream
	Stream, Subject string
	// Position is that after the last messages. Store it together with what the messages change,
	// and continue with it; without one, the first message of the stream comes first.
	Position string

	changes jetstream.Consumer
	began   time.Time
	created int64
	count   uint64
	quietAt string // the position if no message comes
}

// After this time without messages, the position moves past those of other subjects.
const quiet = 30 * time.Second

// Next returns up to 100 messages. If there are none, only the position is new.
//
// The error may be ErrChangesLost. While NATS or a known stream is away, Next waits.
func (f *Follower) Next(ctx context.Context) ([]jetstream.Msg, error) {
	for {
		messages, err := f.next(ctx)
		var api *jetstream.APIError
		isAway := !errors.As(err, &api) || api.Code == 503 || (api.Code == 404 && f.Position != "")
		isOver := err == nil || err == ErrChangesLost || errors.Is(err, nats.ErrConnectionClosed)
		if isOver || !isAway || ctx.Err() != nil {
			return messages, err
		}
		changes := f.changes
		f.changes = nil
		if changes != nil && f.quietAt != "" && f.count == 0 && time.Since(f.began) > quiet/2 {
			info, err := changes.Info(ctx) // messages may also be on the way
			if err == nil && info.NumPending == 0 && info.Delivered.Consumer == 0 {
				f.Position = f.quietAt
				return nil, nil
			}
		}
		if !errors.Is(err, errNothingNew) {
			time.Sleep(time.Second)
		}
	}
}

func (f *Follower) next(ctx context.Context) ([]jetstream.Msg, error) {
	if f.changes == nil || f.count > 10_000 { // look again whether messages have expired
		if err := f.begin(ctx); err != nil {
			return nil, err
		}
	}
	wait, cancel := context.WithTimeout(ctx, quiet)
	defer cancel()
	first, err := f.changes.Next(jetstream.FetchContext(wait))
	if errors.Is(err, nats.ErrTimeout) || wait.Err() != nil {
		return nil, errNothingNew
	}
	if err != nil {
		return nil, err
	}
	messages := []jetstream.Msg{first}
	if rest, err := f.changes.FetchNoWait(99); err == nil {
		for message := range rest.Messages() {
			messages = append(messages, message)
		}
	}
	f.count += uint64(len(messages))
	last, err := messages[len(messages)-1].Metadata()
	if err != nil || last.Sequence.Consumer != f.count {
		return nil, errNothingNew // some were lost on the way
	}
	f.Position = fmt.Sprintf("%d@%d@%d", last.Sequence.Stream, f.created, last.Timestamp.Unix())
	return messages, nil
}

// begin makes a consumer that continues after the position.
func (f *Follower) begin(ctx context.Context) error {
	f.began, f.count, f.quietAt = time.Now(), 0, ""
	var seq uint64
	var known, stored int64
	fmt.Sscanf(f.Position, "%d@%d@%d", &seq, &known, &stored)
	stream, err := f.JetStream.Stream(ctx, f.Stream)
	if err != nil {
		return err
	}
	info := stream.CachedInfo()
	state, maxAge := info.State, info.Config.MaxAge
	f.created = info.Created.Unix()
	isKept := state.FirstSeq <= seq+1 && seq <= state.LastSeq && f.created == known
	// The markers of mnc never expire, so the first sequence number doesn't show that events have.
	isOld := maxAge > 0 && info.TimeStamp.Sub(time.Unix(max(stored, known), 0)) >= maxAge
	if f.Position != "" && (!isKept || (isOld && seq < state.LastSeq)) {
		return ErrChangesLost
	}
	f.changes, err = stream.CreateConsumer(ctx, jetstream.ConsumerConfig{
		AckPolicy:         jetstream.AckNonePolicy,
		DeliverPolicy:     jetstream.DeliverByStartSequencePolicy,
		OptStartSeq:       seq + 1,
		FilterSubject:     f.Subject,
		InactiveThreshold: time.Minute,
	})
	areCurrent := true
	if info.Cluster != nil {
		for _, replica := range info.Cluster.Replicas {
			areCurrent = areCurrent && replica.Current
		}
	}
	if areCurrent && (state.LastSeq > seq || maxAge > 0) {
		f.quietAt = fmt.Sprintf("%d@%d@%d", state.LastSeq, f.created, info.TimeStamp.Unix())
	}
	return err
}

// Read returns the payload of a message or of an entry in a bucket, which says where a large one is.
func Read(ctx context.Context, js jetstream.JetStream, data []byte) ([]byte, error) {
	isSuch := bytes.HasPrefix(data, []byte(`{"_id":{"_data":`)) &&
		bytes.Contains(data, []byte(`"payload":{"bucket":`))
	var event struct {
		Payload struct{ Bucket, Object, SHA256 string }
	}
	if !isSuch || json.Unmarshal(data, &event) != nil || event.Payload.SHA256 == "" {
		return data, nil
	}
	place := event.Payload
	store, err := js.ObjectStore(ctx, place.Bucket)
	if err != nil {
		return nil, err
	}
	payload, err := store.GetBytes(ctx, place.Object)
	if err == nil && fmt.Sprintf("%x", sha256.Sum256(payload)) != place.SHA256 {
		err = fmt.Errorf("the object %s has changed", place.Object)
	}
	return payload, err
}

// ObjectID is an _id of this type, as 24 hexadecimal digits.
type ObjectID string

// UUID is an _id of this type, as in 550e8400-e29b-41d4-a716-446655440000.
type UUID string

var (
	likeOthers = regexp.MustCompile(`^([0-9A-Fa-f]{24}|-?[0-9]+|)$|^[a-z]:`)
	objectID   = regexp.MustCompile(`^[0-9a-f]{24}$`)
	escape     = strings.NewReplacer("+", "%20", "%3A", ":", "%40", "@", ".", "%2E", "~", "%7E")
	toKey      = strings.NewReplacer("%", "==", ":", "=3A", "@", "=40")
	toToken    = strings.NewReplacer("==", "%", "=3A", ":", "=40", "@")
)

// Token returns the last token of a document's subjects, for an _id that is a string, an integer, an
// ObjectID or a UUID.
func Token(id any) (string, error) {
	switch id := id.(type) {
	case int, int32, int64:
		return fmt.Sprint(id), nil
	case ObjectID:
		return string(id), nil
	case UUID:
		return "u:" + string(id), nil
	case string:
		token := escape.Replace(url.QueryEscape(id))
		if likeOthers.MatchString(id) || token != id {
			token = "s:" + token
		}
		if len(token) > 200 {
			token = fmt.Sprintf("h:%x", sha256.Sum256([]byte(token)))
		}
		return token, nil
	}
	return "", fmt.Errorf("no id of the type %T is known here", id)
}

// Key returns a document's key in a bucket, which then also ends its subjects; see Token.
func Key(id any) (string, error) {
	token, err := Token(id)
	return toKey.Replace(token), err
}

// ID returns the _id for a key or a token, or an error if only the payload has it.
func ID(key string) (any, error) {
	token := toToken.Replace(key)
	if objectID.MatchString(token) {
		return ObjectID(token), nil
	}
	if number, err := strconv.ParseInt(token, 10, 64); err == nil {
		return number, nil
	}
	tag, text, _ := strings.Cut(token, ":")
	switch {
	case !likeOthers.MatchString(token):
		return token, nil
	case tag == "s":
		return url.PathUnescape(text)
	case tag == "u":
		return UUID(text), nil
	}
	return nil, fmt.Errorf("the payload has the id for the key %s, but not this function", key)
}
