// Requests to JetStream, and the ephemeral consumers that read a stream.

package mnc

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	// How long the server holds a pull open, unless the stream's max_age requires less.
	pullWait = time.Second
	// The timeout for a message that is larger than a pull should be.
	largeMessageTimeout = time.Minute
	// The server deletes a consumer after this time without a pull, in case the client has crashed.
	inactiveThreshold = 30 * time.Second
	glanceThreshold   = 3 * time.Second
	createAttempts    = 20
	// After so many attempts at a second consumer, a follower gives up its first one to make room.
	attemptsWithoutSlot = 6
	slotPoll            = 250 * time.Millisecond
	connectionPoll      = 20 * time.Millisecond
	pullMessages        = 1000
	minPullBytes        = 128 << 10
	maxPullBytes        = 8 << 20
	// How long a pull should occupy the link. The server disconnects a client after ten seconds.
	pullDuration = 2 * time.Second
)

// api sends plain requests about one stream, and owns the consumers that it creates. The package
// jetstream turns a missing permission into a timeout, and doesn't report whether a pull ended
// because the server had no more messages or a reply was lost.
type api struct {
	js                 jetstream.JetStream
	stream             string
	isStreamKnown      bool // whether a missing stream is worth waiting for, because it has existed
	consumers          []*consumer
	failures, silences int
	// Whether to read from any server, which may be behind, and let the consumer expire. That costs a
	// cluster two entries in its Raft log; reading from the leader costs about nine.
	isGlancing bool
}

func (a *api) subject(verb string) string {
	options := a.js.Options()
	if options.Domain != "" {
		return "$JS." + options.Domain + ".API." + verb
	}
	return strings.TrimSuffix(cmp.Or(options.APIPrefix, jetstream.DefaultAPIPrefix), ".") + "." + verb
}

// exchange sends a request, and passes each reply to receive until that returns true or an error.
// A body that is a string is sent as it is.
func (a *api) exchange(ctx context.Context, verb string, body any, minTimeout time.Duration, receive func(*nats.Msg) (bool, error)) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	subject := a.subject(verb)
	conn := a.js.Conn()
	inbox := conn.NewInbox()
	data, err := json.Marshal(body)
	if err != nil {
		return err
	}
	if text, isText := body.(string); isText {
		data = []byte(text)
	}
	earlierError, reconnects := conn.LastError(), conn.Stats().Reconnects
	replies := make(chan *nats.Msg, pullMessages+1)
	subscription, err := conn.ChanSubscribe(inbox, replies)
	if err != nil {
		return err
	}
	defer subscription.Unsubscribe()
	if err := conn.PublishRequest(subject, inbox, data); errors.Is(err, nats.ErrReconnectBufExceeded) {
		return errDisconnected
	} else if err != nil {
		return err
	}
	timeout := max(minTimeout, a.timeout())
	// The connection's callbacks belong to the application, so its state is polled.
	poll := time.NewTicker(connectionPoll)
	defer poll.Stop()
	for repliedAt := time.Now(); ; {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case reply := <-replies:
			if reply.Reply == "" && reply.Header.Get("Status") == "503" {
				return errNoResponders
			}
			if isDone, err := receive(reply); isDone || err != nil {
				return err
			}
			repliedAt = time.Now()
		case <-poll.C:
			switch err := conn.LastError(); {
			case isDenialOf(err, subject, inbox) && err != earlierError:
				return fmt.Errorf("%w: %w", ErrPermissionDenied, err)
			case conn.IsClosed():
				return nats.ErrConnectionClosed
			case conn.Stats().Reconnects != reconnects:
				return errDisconnected
			case time.Since(repliedAt) > timeout:
				return errSilence
			}
		}
	}
}

// uniqueNames matches the names of consumers and of an object's chunks.
var uniqueNames = regexp.MustCompile(`\.(mnc-\w{22}\b|C\.[^."]{22,})`)

// isDenialOf ignores unique names: the connection only keeps its last error, which may be that of a
// concurrent call.
func isDenialOf(err error, subjects ...string) bool {
	return errors.Is(err, nats.ErrPermissionViolation) && slices.ContainsFunc(subjects, func(subject string) bool {
		pattern := strconv.Quote(uniqueNames.ReplaceAllString(subject, ".*"))
		return strings.Contains(uniqueNames.ReplaceAllString(err.Error(), ".*"), pattern)
	})
}

// request decodes the answer into result. An error of the server is a *jetstream.APIError.
func (a *api) request(ctx context.Context, verb string, body, result any) error {
	return a.exchange(ctx, verb, body, 0, func(reply *nats.Msg) (bool, error) {
		return true, cmp.Or(errorIn(reply), json.Unmarshal(reply.Data, result))
	})
}

func errorIn(reply *nats.Msg) error {
	var answer struct{ Error *jetstream.APIError }
	if err := json.Unmarshal(reply.Data, &answer); err != nil || answer.Error == nil {
		return err
	}
	return answer.Error
}

// streamState lists subject in State.Subjects if that has any messages.
func (a *api) streamState(ctx context.Context, subject string) (*streamState, error) {
	var state streamState
	err := a.request(ctx, "STREAM.INFO."+a.stream, map[string]string{"subjects_filter": subject}, &state)
	if err == nil && state.Cluster.Name != "" && state.Cluster.Leader == "" {
		err = unavailable("the stream has no leader")
	}
	return &state, err
}

// createConsumer returns a consumer on the server host, or on any if that is empty. JetStream
// chooses a random server of the stream, so this takes several attempts.
func (a *api) createConsumer(ctx context.Context, subject, host string, config jetstream.ConsumerConfig) (*consumer, error) {
	if subject != ">" {
		config.FilterSubject = subject
	}
	config.AckPolicy, config.InactiveThreshold = jetstream.AckNonePolicy, inactiveThreshold
	if a.isGlancing {
		host, config.InactiveThreshold = "", glanceThreshold
	}
	config.MemoryStorage = true   // so that it doesn't outlive a restart that loses messages
	replicas := []int{3, 5, 2, 4} // for an account without the tier R1
	problem := "no consumer was placed on the stream's leader"
	for attempt := 1; attempt <= createAttempts; attempt++ {
		config.Name = "mnc-" + rand.Text()[:22]
		c := &consumer{api: a, config: config, maxBytes: minPullBytes}
		placedOn, err := c.create(ctx)
		answer, isAnswer := err.(*jetstream.APIError)
		if !isAnswer && !errors.Is(err, ErrPermissionDenied) {
			a.consumers = append(a.consumers, c) // it may come to exist even if the answer is lost
		}
		switch {
		case err == nil && (host == "" || placedOn == "" || placedOn == host):
			return c, nil
		case err == nil:
			a.release(c)
			continue
		case !isAnswer:
			return nil, err
		case answer.ErrorCode == inactiveTooLong:
			config.InactiveThreshold = 0 // the stream's consumer_limits apply
		case (answer.ErrorCode == noTier || answer.ErrorCode == tooManyReplicas) && len(replicas) > 0:
			config.Replicas, replicas = replicas[0], replicas[1:]
		case answer.ErrorCode == jetstream.JSErrCodeMaximumConsumersLimit:
			if attempt >= attemptsWithoutSlot {
				a.releaseAll()
			}
			if err := sleep(ctx, slotPoll); err != nil {
				return nil, err
			}
		case isNotFound(err): // the stream existed a moment ago
			return nil, unavailable(answer.Description)
		default:
			return nil, err
		}
		problem = answer.Description
	}
	return nil, unavailable(problem)
}

// release makes the server delete a consumer within a second. Shortening the consumer's life needs
// no permission beyond the one to create it.
func (a *api) release(c *consumer) {
	a.consumers = slices.DeleteFunc(a.consumers, func(each *consumer) bool { return each == c })
	if a.isGlancing {
		return
	}
	config := c.config
	config.InactiveThreshold = time.Millisecond
	data, _ := json.Marshal(map[string]any{"stream_name": a.stream, "config": config, "action": "update"})
	// If this fails, the consumer has to time out.
	_ = a.js.Conn().PublishRequest(a.subject(c.createVerb()), a.js.Conn().NewInbox(), data)
}

func (a *api) releaseAll() {
	for len(a.consumers) > 0 {
		a.release(a.consumers[0])
	}
}

func headersFrom(seq uint64) jetstream.ConsumerConfig {
	return jetstream.ConsumerConfig{DeliverPolicy: jetstream.DeliverByStartSequencePolicy, OptStartSeq: seq, HeadersOnly: true}
}

// find returns the first message that a consumer on the stream's leader delivers, or nil. MSG.GET
// would be simpler, but its permission can't be limited to a subject.
func (a *api) find(ctx context.Context, subject string, state *streamState, start jetstream.ConsumerConfig) (*message, error) {
	consumer, err := a.createConsumer(ctx, subject, state.Cluster.Leader, start)
	if err != nil {
		return nil, err
	}
	defer a.release(consumer)
	if consumer.pending == 0 {
		return nil, nil
	}
	messages, err := consumer.pull(ctx, pullWait, 1)
	if len(messages) == 0 {
		return nil, cmp.Or[error](err, unavailable("a message was removed while it was being read"))
	}
	return messages[0], nil
}

// consumer is an ephemeral pull consumer without acknowledgements. Discard it after any error.
type consumer struct {
	api                *api
	config             jetstream.ConsumerConfig
	maxBatch, maxBytes int
	delivered, pending int
}

func (c *consumer) createVerb() string {
	return strings.TrimSuffix("CONSUMER.CREATE."+c.api.stream+"."+c.config.Name+"."+c.config.FilterSubject, ".")
}

// create returns the name of the consumer's server, which is empty outside of a cluster.
func (c *consumer) create(ctx context.Context) (string, error) {
	var info jetstream.ConsumerInfo
	err := c.api.request(ctx, c.createVerb(), map[string]any{"stream_name": c.api.stream, "config": c.config}, &info)
	c.maxBatch, c.pending = cmp.Or(info.Config.MaxRequestBatch, pullMessages), int(info.NumPending)
	return cmp.Or(info.Cluster, &jetstream.ClusterInfo{}).Leader, err
}

// pull returns the pending messages, or waits for one. None were lost in transit.
func (c *consumer) pull(ctx context.Context, wait time.Duration, limit int) ([]*message, error) {
	werePending, began := c.pending > 0, time.Now()
	messages, status, err := c.request(ctx, max(1, min(c.pending, c.maxBatch, limit)), wait, c.maxBytes)
	if err == nil && len(messages) == 0 && strings.Contains(status, "MaxBytes") {
		messages, _, err = c.request(ctx, 1, wait, 0)
	}
	if err != nil {
		return nil, err
	}
	if c.pending = 0; len(messages) > 0 {
		c.pending = int(messages[len(messages)-1].pending())
	} else if werePending { // they were removed, or the server is slow
		return c.pull(ctx, wait, limit)
	}
	if werePending {
		c.pace(messages, time.Since(began))
	}
	return messages, nil
}

// request returns the messages of one pull, and the description of the status that ended it.
func (c *consumer) request(ctx context.Context, batch int, wait time.Duration, maxBytes int) (messages []*message, status string, err error) {
	verb := "CONSUMER.MSG.NEXT." + c.api.stream + "." + c.config.Name
	request := map[string]any{"batch": batch, "max_bytes": maxBytes, "expires": wait}
	var timeout time.Duration
	if maxBytes == 0 {
		timeout = largeMessageTimeout
	}
	deliveredBytes := 0
	receive := func(reply *nats.Msg) (bool, error) {
		if reply.Reply == "" {
			// The server has ended the pull, and says how many messages it didn't send.
			status = reply.Header.Get("Description")
			if reply.Header.Get("Nats-Pending-Messages") != strconv.Itoa(batch-len(messages)) {
				return true, unavailable(cmp.Or(status, "a pull was cut short"))
			}
			return true, nil
		}
		c.delivered++
		next, err := toMessage(reply, c.delivered)
		messages = append(messages, next)
		deliveredBytes += reply.Size()
		// No status follows if the messages have exactly maxBytes.
		return len(messages) == batch || deliveredBytes == maxBytes, err
	}
	for _, pause := range []time.Duration{20 * time.Millisecond, 100 * time.Millisecond, 0} {
		err = c.api.exchange(ctx, verb, request, timeout, receive)
		if err != errNoResponders || c.delivered > 0 {
			break
		}
		time.Sleep(pause) // a new consumer isn't known on every server at once
	}
	return messages, status, err
}

// pace sizes the next pull by the speed of the last one.
func (c *consumer) pace(messages []*message, took time.Duration) {
	size := 0
	for _, m := range messages {
		size += len(m.Data()) + 256 // with headers
	}
	wanted := int(float64(size) * pullDuration.Seconds() / max(took, pullDuration/4).Seconds())
	if took <= pullDuration {
		wanted = max(wanted, c.maxBytes)
	}
	c.maxBytes = min(max(wanted, minPullBytes), maxPullBytes)
}
