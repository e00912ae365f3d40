// Sends a partition's pulls and acknowledgements, and receives their replies.
//
// Unlike other requests, these share one lasting subscription, which one goroutine reads in order:
//
//   - In a cluster, a delivery can trail the end of its pull. It would otherwise be stranded until the
//     ack wait is over.
//   - A redelivery must reach the window before the confirmation that follows it. Otherwise a message
//     that has just been acknowledged would enter the window again.

package mnc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
)

const (
	errNoConsumer = unavailable("the consumer doesn't answer")
	// One request awaits at most so many confirmations, because nats.go drops what the inbox can't hold.
	maxAnswers = 5000
	// Room for a window of late deliveries, and for an acknowledgement, a rejection and a recall at once.
	inboxCapacity = maxWindow + 3*maxAnswers
	// Time for more deliveries of a pull whose bytes seem to be used up.
	usedUpSilence = 100 * time.Millisecond
)

// inbox is safe for concurrent use. Call its methods without the replica's mutex, which onDelivery takes.
type inbox struct {
	conn         *nats.Conn
	prefix       string
	subscription *nats.Subscription
	earlierError error
	replies      chan *nats.Msg
	flushes      chan chan struct{}
	dispatching  sync.WaitGroup
	onDelivery   func([]*message) // takes the messages that have arrived together

	mu       sync.Mutex
	requests int
	awaited  map[string]*awaitedRequest // by reply subject
}

// tally is what has arrived for a request.
type tally struct {
	confirmations              int
	deliveries, deliveredBytes int // since the request, because a delivery doesn't name its pull
	status                     nats.Header
}

type awaitedRequest struct {
	tally
	isPull bool
	alarm  alarm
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

func openInbox(conn *nats.Conn, onDelivery func([]*message)) (in *inbox, err error) {
	in = &inbox{
		conn: conn, prefix: conn.NewInbox(), earlierError: conn.LastError(), onDelivery: onDelivery,
		replies: make(chan *nats.Msg, inboxCapacity), flushes: make(chan chan struct{}), awaited: map[string]*awaitedRequest{},
	}
	if in.subscription, err = conn.ChanSubscribe(in.prefix+".*", in.replies); err != nil {
		return nil, err
	}
	in.dispatching.Go(in.dispatch)
	return in, nil
}

func (in *inbox) close() {
	_ = in.subscription.Unsubscribe()
	close(in.flushes)
	in.dispatching.Wait()
}

// flush waits until all replies that the connection has received are processed.
func (in *inbox) flush() {
	done := make(chan struct{})
	in.flushes <- done
	<-done
}

func (in *inbox) dispatch() {
	for {
		select {
		case reply := <-in.replies:
			in.collect(reply)
		case done, isOpen := <-in.flushes:
			if !isOpen {
				return
			}
			in.collect()
			close(done)
		}
	}
}

// collect processes these replies and all that are waiting, the deliveries first.
func (in *inbox) collect(replies ...*nats.Msg) {
	for range len(in.replies) {
		replies = append(replies, <-in.replies)
	}
	var messages []*message
	var others []*nats.Msg
	sizeBytes := 0
	for _, reply := range replies {
		if metadata, err := reply.Metadata(); err == nil {
			messages = append(messages, &message{reply, metadata, int64(metadata.Sequence.Stream)})
			sizeBytes += reply.Size()
		} else {
			others = append(others, reply)
		}
	}
	if len(messages) > 0 {
		in.onDelivery(messages)
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, request := range in.awaited {
		if request.isPull && len(messages) > 0 {
			request.deliveries += len(messages)
			request.deliveredBytes += sizeBytes
			request.alarm.ring()
		}
	}
	for _, reply := range others {
		request := in.awaited[reply.Subject]
		switch {
		case request == nil: // the reply trails an earlier request
			continue
		case len(reply.Header) == 0:
			request.confirmations++
		case request.status == nil:
			request.status = reply.Header
		}
		request.alarm.ring()
	}
}

// await tallies the replies to a new subject, until forget.
func (in *inbox) await(request *awaitedRequest) (replySubject string) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.requests++
	replySubject = in.prefix + "." + strconv.Itoa(in.requests)
	in.awaited[replySubject] = request
	return replySubject
}

func (in *inbox) forget(replySubject string) {
	in.mu.Lock()
	defer in.mu.Unlock()
	delete(in.awaited, replySubject)
}

func (in *inbox) tallyOf(request *awaitedRequest) tally {
	in.mu.Lock()
	defer in.mu.Unlock()
	return request.tally
}

// sender makes one goroutine's requests through an inbox. Replace it after any error.
type sender struct {
	*inbox
	api        *api
	reconnects uint64
}

func (in *inbox) newSender(a *api) *sender { return &sender{in, a, in.conn.Stats().Reconnects} }

// fork returns a sender for another goroutine, which fails after the same reconnect.
func (s *sender) fork(a *api) *sender { return &sender{s.inbox, a, s.reconnects} }

// checkConnection also fails after a reconnect: the server may be another one, or may have lost messages.
func (s *sender) checkConnection() error {
	switch {
	case s.conn.IsClosed():
		return nats.ErrConnectionClosed
	case s.conn.IsDraining():
		return nats.ErrConnectionDraining
	case s.conn.IsReconnecting() || s.conn.Stats().Reconnects != s.reconnects:
		return errDisconnected
	}
	return nil
}

// pull returns the status that has ended the pull, or nil if the pull was satisfied.
func (s *sender) pull(ctx context.Context, consumer string, request pullRequest) (nats.Header, error) {
	body, _ := json.Marshal(request)
	subject := s.api.subject("CONSUMER.MSG.NEXT." + s.api.stream + "." + consumer)
	received, err := s.exchange(ctx, []outgoing{{subject, string(body)}}, true, func(t tally, silence time.Duration) bool {
		// No status follows if the messages have exactly MaxBytes, which the server counts without the pin.
		isUsedUp := request.MaxBytes > 0 && t.deliveredBytes >= request.MaxBytes && silence >= usedUpSilence
		return t.deliveries >= request.Batch || isUsedUp
	})
	return received.status, err
}

// answer sends acknowledgements, and waits until all are confirmed.
func (s *sender) answer(ctx context.Context, answers []outgoing) error {
	for chunk := range slices.Chunk(answers, maxAnswers) {
		received, err := s.exchange(ctx, chunk, false, func(t tally, _ time.Duration) bool { return t.confirmations >= len(chunk) })
		if err != nil {
			return err
		}
		if received.status != nil {
			return errNoConsumer
		}
	}
	return nil
}

// publish fails while the connection would buffer the messages, because they might arrive after the lease.
func (s *sender) publish(messages []outgoing, replySubject string) error {
	if err := s.checkConnection(); err != nil {
		return err
	}
	for _, m := range messages {
		if err := s.conn.PublishMsg(&nats.Msg{Subject: m.subject, Reply: replySubject, Data: []byte(m.body)}); err != nil {
			if errors.Is(err, nats.ErrReconnectBufExceeded) || errors.As(err, new(net.Error)) {
				return errDisconnected
			}
			return err
		}
	}
	return nil
}

// exchange sends requests, and waits for a status or until isDone.
func (s *sender) exchange(
	ctx context.Context, requests []outgoing, isPull bool, isDone func(t tally, silence time.Duration) bool,
) (received tally, _ error) {
	awaited := &awaitedRequest{isPull: isPull, alarm: newAlarm()}
	replySubject := s.await(awaited)
	defer s.forget(replySubject)
	if err := s.publish(requests, replySubject); err != nil {
		return received, err
	}
	poll := time.NewTicker(connectionPoll)
	defer poll.Stop()
	// The silence is counted in ticks, so that a freeze of this process isn't blamed on the server.
	for silence := time.Duration(0); received.status == nil && !isDone(received, silence); {
		select {
		case <-ctx.Done():
			return received, ctx.Err()
		case <-awaited.alarm:
			received, silence = s.tallyOf(awaited), 0
		case <-poll.C:
			if err := s.conn.LastError(); isDenialOf(err, requests[len(requests)-1].subject, s.subscription.Subject) && err != s.earlierError {
				return received, fmt.Errorf("%w: %w", ErrPermissionDenied, err)
			}
			if err := s.checkConnection(); err != nil {
				return received, err
			}
			if silence += connectionPoll; silence > s.api.timeout() {
				return received, errSilence
			}
		}
	}
	return received, nil
}
