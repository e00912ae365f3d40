// Sends a worker's pulls and acknowledgements.
//
// Unlike other requests, these share one subscription: in a cluster, a delivery can trail the end of
// its pull, and would otherwise be stranded until the ack wait is over.

package mnc

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
)

const errNoConsumer = unavailable("the consumer doesn't answer")

// inbox belongs to one goroutine. Close it after any error.
type inbox struct {
	api          *api
	conn         *nats.Conn
	prefix       string
	subscription *nats.Subscription
	replies      chan *nats.Msg
	onDelivery   func([]*message) // takes the messages that have arrived together
	earlierError error
	reconnects   uint64

	// The rest belongs to the latest request.
	requests                int
	replySubject            string
	received, receivedBytes int // deliveries or confirmations
	status                  nats.Header
}

type pullRequest struct {
	Batch    int           `json:"batch"`
	MaxBytes int           `json:"max_bytes"`
	Expires  time.Duration `json:"expires"`
	Group    string        `json:"group"`
	Pin      string        `json:"id"`
}

// outgoing is a message to publish, such as an acknowledgement.
type outgoing struct{ subject, body string }

func openInbox(a *api, onDelivery func([]*message)) (in *inbox, err error) {
	conn := a.js.Conn()
	in = &inbox{
		api: a, conn: conn, prefix: conn.NewInbox(), replies: make(chan *nats.Msg, 3*pullMessages),
		onDelivery: onDelivery, earlierError: conn.LastError(), reconnects: conn.Stats().Reconnects,
	}
	in.subscription, err = conn.ChanSubscribe(in.prefix+".*", in.replies)
	return in, err
}

func (in *inbox) close() { _ = in.subscription.Unsubscribe() }

// checkConnection also fails after a reconnect: the server may be another one, or may have lost messages.
func (in *inbox) checkConnection() error {
	switch {
	case in.conn.IsClosed():
		return nats.ErrConnectionClosed
	case in.conn.IsDraining():
		return nats.ErrConnectionDraining
	case in.conn.IsReconnecting() || in.conn.Stats().Reconnects != in.reconnects:
		return errDisconnected
	}
	return nil
}

// pull returns the status that has ended the pull, or nil if the pull was satisfied.
func (in *inbox) pull(ctx context.Context, consumer string, request pullRequest) (nats.Header, error) {
	body, _ := json.Marshal(request)
	subject := in.api.subject("CONSUMER.MSG.NEXT." + in.api.stream + "." + consumer)
	err := in.exchange(ctx, []outgoing{{subject, string(body)}}, func(silence time.Duration) bool {
		// No status follows if the messages have exactly MaxBytes, which the server counts without the pin.
		isUsedUp := request.MaxBytes > 0 && in.receivedBytes >= request.MaxBytes && silence >= secondLook
		return in.received >= request.Batch || isUsedUp
	})
	return in.status, err
}

// answer sends acknowledgements, and waits until all are confirmed.
func (in *inbox) answer(ctx context.Context, answers []outgoing) error {
	for chunk := range slices.Chunk(answers, pullMessages) {
		err := in.exchange(ctx, chunk, func(time.Duration) bool { return in.received >= len(chunk) })
		if err != nil || in.status != nil {
			return cmp.Or[error](err, errNoConsumer)
		}
	}
	return nil
}

// publish fails while the connection would buffer the messages, because they might arrive after the lease.
func (in *inbox) publish(messages []outgoing, replySubject string) error {
	if err := in.checkConnection(); err != nil {
		return err
	}
	for _, m := range messages {
		if err := in.conn.PublishMsg(&nats.Msg{Subject: m.subject, Reply: replySubject, Data: []byte(m.body)}); err != nil {
			if errors.Is(err, nats.ErrReconnectBufExceeded) || errors.As(err, new(net.Error)) {
				return errDisconnected
			}
			return err
		}
	}
	return nil
}

// exchange sends requests, and waits for a status or until isDone.
func (in *inbox) exchange(ctx context.Context, requests []outgoing, isDone func(silence time.Duration) bool) error {
	in.requests++
	in.replySubject = in.prefix + "." + strconv.Itoa(in.requests)
	in.received, in.receivedBytes, in.status = 0, 0, nil
	if err := in.publish(requests, in.replySubject); err != nil {
		return err
	}
	poll := time.NewTicker(connectionPoll)
	defer poll.Stop()
	// The silence is counted in ticks, so that a freeze of this process isn't blamed on the server.
	for silence := time.Duration(0); in.status == nil && !isDone(silence); {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case reply := <-in.replies:
			in.collect(reply)
			silence = 0
		case <-poll.C:
			if err := in.conn.LastError(); isDenialOf(err, requests[len(requests)-1].subject, in.subscription.Subject) && err != in.earlierError {
				return fmt.Errorf("%w: %w", ErrPermissionDenied, err)
			}
			if err := in.checkConnection(); err != nil {
				return err
			}
			if silence += connectionPoll; silence > in.api.timeout() {
				return errSilence
			}
		}
	}
	return nil
}

// collect processes these replies, and all that are waiting.
func (in *inbox) collect(replies ...*nats.Msg) {
	for range len(in.replies) {
		replies = append(replies, <-in.replies)
	}
	var messages []*message
	for _, reply := range replies {
		switch metadata, err := reply.Metadata(); {
		case err == nil:
			messages = append(messages, &message{reply, metadata, int64(metadata.Sequence.Stream)})
			in.received++
			in.receivedBytes += reply.Size()
		case reply.Subject != in.replySubject: // it trails an earlier request
		case len(reply.Header) == 0:
			in.received++
		case in.status == nil:
			in.status = reply.Header
		}
	}
	if len(messages) > 0 {
		in.onDelivery(messages)
	}
}
