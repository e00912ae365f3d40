// Package mnc is the Go client of mnc: consume a collection's changes in order, or get an error.
//
// [Worker] shares a collection's changes among the replicas of a service. [ChangeFollower] returns
// them to one reader that stores its own position, and [Follower] returns the messages themselves.
// [Decode] turns a message of any other consumer into a [Change].
//
// JetStream doesn't tell a consumer that messages were removed before it read them, and gaps in
// sequence numbers are normal. So a follower reads in rounds: it pulls a batch, checks that nothing
// is missing before or within the batch, and only then returns it. The type audit makes those
// checks, and docs/loss-detection.md has its theory of operation.
package mnc

// This file needs no other, so that it can be copied into a project. Its sections are the public
// API, loss detection, following messages, the JetStream API, and document ids.

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	// Without messages, a new position is returned this often, or five times per max_age.
	quietInterval = 30 * time.Second
	// Replaces quietInterval until a collection has a marker or an event, which may reveal other subjects.
	unpublishedInterval = 3 * time.Second
	// How long the server holds a pull open, unless the stream's max_age requires less.
	pullWait = time.Second
	// The timeout for a message that is larger than a pull should be.
	largeMessageTimeout = time.Minute
	// The server deletes a consumer after this time without a pull, in case the client has crashed.
	inactiveThreshold = 30 * time.Second
	createAttempts    = 20
	// After so many attempts at a second consumer, a follower gives up its first one to make room.
	attemptsWithoutSlot = 6
	slotPoll            = 250 * time.Millisecond
	pullMessages        = 1000
	minPullBytes        = 128 << 10
	maxPullBytes        = 8 << 20
	// How long a pull should occupy the link. The server disconnects a client after ten seconds.
	pullDuration   = 2 * time.Second
	followMessages = 100
)

// The timeout of each attempt at a request, measured from the last message received. The first
// attempts detect a failed server quickly, and later ones allow for a slow link.
var timeouts = []time.Duration{4 * time.Second, 4 * time.Second, 8 * time.Second, 16 * time.Second, 32 * time.Second}

var (
	// ErrChangesLost means that messages after the position may be gone: expired, purged, or lost
	// with the stream.
	ErrChangesLost = errors.New("the stream may lack changes after the position " +
		"(start without a position, and run `mnc snapshot` for the collection)")
	// ErrHistoryIncomplete means that the consumer asked for the complete history, and the stream
	// may lack its beginning. It also matches ErrChangesLost.
	ErrHistoryIncomplete = fmt.Errorf("the history is incomplete "+
		"(start without Complete, and run `mnc snapshot` for the collection)%.0w", // omits that text
		ErrChangesLost)
	// ErrPermissionDenied means that the NATS user lacks a permission. The error names the subject.
	ErrPermissionDenied = errors.New("the NATS user lacks a permission (see docs/clients.md#permissions)")
	// ErrDamagedPayload means that a large payload is missing from the object store, or differs
	// from what was published.
	ErrDamagedPayload = errors.New("a large payload is damaged " +
		"(skip this message with ReturnUnreadable, and run `mnc snapshot` for the collection)")

	// errAgain never reaches the caller: the attempt is repeated.
	errAgain = errors.New("there is no result yet")
)

// Follower reads a stream's messages in order. It is not safe for concurrent use.
type Follower struct {
	JetStream jetstream.JetStream
	// Subject is the subject filter; the default is the whole stream.
	Stream, Subject string
	// Position is where Next continues, and Next advances it. Store it together with the effect of
	// the messages, and set it after a restart. If it is empty, the oldest message comes first.
	Position string
	// Complete makes Next return ErrHistoryIncomplete if Position is empty and earlier messages
	// may be gone.
	Complete bool
	// FromNow skips the messages that the stream already has, if Position is empty.
	FromNow bool

	cursor cursor
}

// Next returns up to 100 messages. If it returns none, only Position has advanced; store that too.
//
// The error may be ErrChangesLost, ErrHistoryIncomplete or ErrPermissionDenied. Next waits while
// NATS is unavailable. A missing stream is an error without a position; with one, Next waits for
// the stream. After any error, including that of ctx, Position is unchanged. A deadline costs
// nothing: the next call continues the same request.
func (f *Follower) Next(ctx context.Context) ([]jetstream.Msg, error) {
	deliveries, err := f.cursor.peek(ctx, f.Position, func() (*reader, error) {
		return newReader(f.JetStream, f.Stream, f.Subject, "", f.Position, f.Complete, f.FromNow, new(false))
	})
	if errors.Is(err, ErrChangesLost) && !errors.Is(err, ErrHistoryIncomplete) {
		return nil, ErrChangesLost // callers of version 1.0 may compare with ==
	}
	if err != nil {
		return nil, err
	}
	var messages []jetstream.Msg
	for _, delivery := range deliveries[:min(len(deliveries), followMessages)] {
		messages = append(messages, delivery.message)
	}
	f.Position = f.cursor.advance(len(messages))
	return messages, nil
}

// Close frees the follower's JetStream consumer, which otherwise stays for 30 seconds. A later call
// of Next continues at Position.
func (f *Follower) Close() { f.cursor.close() }

// Read returns the payload of a message or of a bucket's entry, from the object store if it is large.
//
// The error may be ErrDamagedPayload or ErrPermissionDenied. For a missing payload, it also matches
// jetstream.ErrObjectNotFound. Read waits while NATS is unavailable.
func Read(ctx context.Context, js jetstream.JetStream, data []byte) ([]byte, error) {
	for attempt := payloadAttempt(js, data); ; {
		if payload, err := attempt(ctx); err != errAgain {
			return payload, err
		}
	}
}

func payloadAttempt(js jetstream.JetStream, data []byte) attempt[[]byte] {
	isReference := bytes.HasPrefix(data, []byte(`{"_id":{"_data":`)) &&
		bytes.Contains(data, []byte(`"payload":{"bucket":`))
	var event struct {
		Payload struct{ Bucket, Object, SHA256 string }
	}
	if !isReference || json.Unmarshal(data, &event) != nil || event.Payload.SHA256 == "" {
		return func(context.Context) ([]byte, error) { return data, nil }
	}
	place := event.Payload
	a := &api{js: js, stream: "OBJ_" + place.Bucket}
	return withBackoff(a, func(ctx context.Context) ([]byte, error) {
		payload, err := a.object(ctx, place.Bucket, place.Object)
		switch {
		case errors.Is(err, jetstream.ErrObjectNotFound):
			return nil, fmt.Errorf("%w: in the bucket %s: %w", ErrDamagedPayload, place.Bucket, err)
		case err != nil:
			return nil, err
		case fmt.Sprintf("%x", sha256.Sum256(payload)) != place.SHA256:
			return nil, fmt.Errorf("%w: it has changed in the bucket %s", ErrDamagedPayload, place.Bucket)
		}
		return payload, nil
	})
}

// An attempt does a bounded amount of work, and returns errAgain if it has to be repeated.
type attempt[T any] func(context.Context) (T, error)

// A task repeats an attempt for as long as somebody waits for it. An attempt outlives the caller's
// deadline, because interrupting a pull would make its consumer useless.
type task[T any] struct {
	attempt attempt[T]
	done    chan struct{} // nil unless an attempt is running, or its result is unclaimed
	cancel  context.CancelFunc
	result  T
	err     error
}

// await returns the result of the attempt. After an error of ctx, the next call ignores its
// argument and continues the same work.
func (t *task[T]) await(ctx context.Context, attempt attempt[T]) (result T, err error) {
	if t.attempt == nil {
		t.attempt = attempt
	}
	for ctx.Err() == nil {
		if t.done == nil {
			var own context.Context
			own, t.cancel = context.WithCancel(context.WithoutCancel(ctx))
			t.done = make(chan struct{})
			go func() {
				t.result, t.err = t.attempt(own)
				close(t.done)
			}()
		}
		select {
		case <-ctx.Done():
		case <-t.done:
			t.cancel()
			if t.done = nil; t.err != errAgain {
				result, err = t.result, t.err
				*t = task[T]{}
				return result, err
			}
		}
	}
	return result, ctx.Err()
}

func (t *task[T]) stop() {
	if t.done != nil {
		t.cancel()
		<-t.done
	}
}

// cursor hands out the messages of a reader's rounds in smaller batches.
type cursor struct {
	*session
	buffered batch
	position string // the one that the caller was given last
}

// session is what a cursor shares with its tasks.
type session struct {
	reader   *reader
	round    task[batch]
	payload  task[[]byte]
	settings task[bool]
}

// batch has the next messages, or none if only the position has advanced.
type batch struct {
	deliveries []delivery
	position   position // the one after all deliveries
}

// peek returns the next messages. It starts a new reader if the caller has changed the position.
func (c *cursor) peek(ctx context.Context, position string, start func() (*reader, error)) ([]delivery, error) {
	if c.session == nil || position != c.position {
		c.close()
		reader, err := start()
		if err != nil {
			return nil, err
		}
		c.session, c.position = &session{reader: reader}, position
	}
	var err error
	if len(c.buffered.deliveries) == 0 {
		c.buffered, err = c.round.await(ctx, withBackoff(c.reader.api, c.reader.round))
	}
	if err != nil && err != ctx.Err() {
		c.close()
	}
	return c.buffered.deliveries, err
}

// advance consumes count messages, and returns the position after them.
func (c *cursor) advance(count int) string {
	position := c.buffered.position
	if count > 0 {
		position = c.buffered.deliveries[count-1].position
	}
	c.buffered.deliveries, c.position = c.buffered.deliveries[count:], position.String()
	return c.position
}

func (c *cursor) close() {
	if c.session != nil {
		c.round.stop()
		c.payload.stop()
		c.settings.stop()
		c.reader.api.releaseAll()
	}
	*c = cursor{}
}

// --- loss detection: pure, and a port of the Python client's _Audit -------------------------------

// position says how far a consumer has read. All three clients use the same text form. Times are
// the server's.
type position struct {
	seq      int64     // every matching message up to this sequence number was delivered
	createdS int64     // when the stream was created
	stored   time.Time // no message after seq is older
	anchor   int64     // the last delivered event: 0 if there was none, or unknownAnchor
	anchorNs int64     // the anchor's timestamp, which identifies it if numbers are reused; 0 once it is gone
	// The stream's end when the consumer started without a position. Messages up to here may have
	// been removed before that start, which is not a loss.
	floor int64
}

// unknownAnchor is the anchor of a position from version 1.0.
const unknownAnchor = -1

var positionForm = regexp.MustCompile(`^\d+@\d+(@\d+((@\d+){4})?)?$`)

func parsePosition(text string) (*position, error) {
	var numbers []int64
	isValid := positionForm.MatchString(text)
	for field := range strings.SplitSeq(text, "@") {
		number, err := strconv.ParseInt(field, 10, 64)
		numbers, isValid = append(numbers, number), isValid && err == nil
	}
	if !isValid {
		return nil, fmt.Errorf("%q is not a position that this client has returned", text)
	}
	stored := time.Unix(numbers[len(numbers)-1], 0)
	parsed := position{numbers[0], numbers[1], stored, unknownAnchor, 0, numbers[0]}
	if len(numbers) > 3 {
		parsed.anchor, parsed.anchorNs, parsed.floor = numbers[3], numbers[4], numbers[5]
	}
	if parsed.anchor > 0 && parsed.seq < parsed.floor {
		parsed.floor = 0 // the consumer that knew how many messages were left below the floor is gone
	}
	return &parsed, nil
}

// String has the time twice, because earlier clients read it from the third or the last field.
func (p position) String() string {
	text := fmt.Sprintf("%d@%d@%d", p.seq, p.createdS, p.stored.Unix())
	if p.anchor == unknownAnchor {
		return text
	}
	return fmt.Sprintf("%s@%d@%d@%d@%d", text, p.anchor, p.anchorNs, p.floor, p.stored.Unix())
}

// accountsFor says whether nothing was missed if the collection's last event is eventSeq.
func (p position) accountsFor(eventSeq int64) bool {
	isBeforeStart := p.anchor <= eventSeq && eventSeq <= p.floor && (p.anchor <= 0 || p.floor <= p.seq)
	return eventSeq == p.anchor || isBeforeStart
}

// delivery is a message with the position after it.
type delivery struct {
	message  *message
	position position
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

func (s *streamState) keepsReadMessages() bool { return s.Config.Retention == jetstream.LimitsPolicy }

func (s *streamState) removesSingleMessages() bool { return s.isCompacted() || !s.keepsReadMessages() }

// link states that the last event with the filter events was the one at previous. The zero value
// stands for no link.
type link struct {
	events   string
	previous int64
}

// search says what is left of the matching messages. A number is 0 if there is no such message.
type search struct {
	oldestSeq     int64
	oldestSubject string
	newerSeq      int64 // the first message that was stored later than the anchor
}

// round is a pull, and the facts that the audit has asked for since.
type round struct {
	messages []*message
	isDue    bool // whether the caller will return the position even without messages
	state    *streamState
	marker   *link
	search   *search
}

type verdictKind string

const (
	needState  verdictKind = "state"
	needMarker verdictKind = "marker"
	needSearch verdictKind = "search"
	wait       verdictKind = "wait"
	accept     verdictKind = "accept"
	reopen     verdictKind = "reopen"
	lost       verdictKind = "lost"
)

// verdict says what to do about a round.
type verdict struct {
	kind       verdictKind
	reason     string
	deliveries []delivery // with reopen, the messages before the doubtful gap
}

const (
	reasonRestored  = "it has reused sequence numbers, as it does after a restore"
	reasonRecreated = "it was deleted and created again"
	reasonShort     = "messages were removed while they were waiting to be read"
	collectionsKept = 10_000
)

// audit decides whether a follower has missed a message. docs/loss-detection.md explains the rules.
type audit struct {
	stream, subject string
	position        position
	state           *streamState
	// The subject of the anchor or its witness, if known. A round's state must ask about it.
	anchorSubject string
	// Whether the follower may still begin anywhere, so that nothing can be lost.
	isNew                     bool
	hasAccepted, hasSuspicion bool
	lastEvents                map[string]int64 // each collection's last delivered event, by subject filter
	baseline                  int64            // the lower bound for lastEvents, and its default
	// How many messages of a new follower's backlog are due, and where that ends at most.
	backlog, backlogEnd int64
	hasBacklogGap       bool  // whether only the count can show that the backlog was complete so far
	markedSeq           int64 // up to where the marker was compared with the delivered events

	// The rest belongs to one consumer.
	opened        *streamState
	hasReadAnchor bool
	isSettled     bool // whether the consumer has passed a round
	pending       int64
	quietStates   []*streamState // the latest states since the last message, each before an empty pull
}

// newAudit takes nil for a follower without a position.
func newAudit(stream, subject string, start *position, complete bool, state *streamState) *audit {
	createdS := state.Created.Unix()
	first := *cmp.Or(start, &position{createdS: createdS, stored: time.Unix(createdS, 0)})
	return &audit{
		stream: stream, subject: subject, position: first, isNew: start == nil && !complete,
		lastEvents: map[string]int64{}, baseline: max(first.anchor, 0), markedSeq: -1,
	}
}

// open begins with a new consumer on the stream's leader, and returns its first sequence number.
func (a *audit) open(state *streamState) int64 {
	if a.isNew {
		a.position = position{createdS: state.Created.Unix(), stored: state.Now, floor: state.State.LastSeq}
	}
	a.state, a.opened, a.quietStates = state, state, []*streamState{state}
	a.hasReadAnchor, a.isSettled, a.pending = false, false, 0
	if a.position.anchor == unknownAnchor {
		return a.position.seq + 1
	}
	return max(a.position.anchor, 1)
}

// judge returns a round's verdict, or names a fact to add to the round before the next call.
func (a *audit) judge(r *round) verdict {
	messages := a.skipDelivered(r.messages)
	switch {
	case len(r.messages) > 0 && len(messages) == 0:
		return verdict{kind: wait}
	case r.state == nil:
		if a.hasSuspicion || a.isNew || len(messages) == 0 {
			return verdict{kind: needState}
		}
	case r.state.Cluster.Leader != a.opened.Cluster.Leader || r.state.Created.Unix() != a.opened.Created.Unix():
		return verdict{kind: reopen, reason: "the stream has another leader"}
	default:
		a.state = r.state
	}
	switch {
	case len(messages) == 0:
		return a.judgeSilence(r)
	case messages[0].seq <= a.position.seq:
		return a.rewind()
	}
	return a.judgeMessages(r, messages)
}

// skipDelivered drops the anchor and the markers that a new consumer sends again.
func (a *audit) skipDelivered(messages []*message) []*message {
	p := a.position
	for index, m := range messages {
		if m.seq == p.anchor && m.stored().UnixNano() == p.anchorNs {
			a.hasReadAnchor, a.anchorSubject = true, m.Subject()
		} else if m.seq > p.seq || (m.seq >= p.anchor && !m.isTransient()) {
			return messages[index:]
		}
	}
	return nil
}

func (a *audit) judgeMessages(r *round, messages []*message) verdict {
	first := messages[0]
	var l link
	// The server's delete markers have no links, so the next event's link spans the first gap.
	isEvent := func(m *message) bool { return m.header("Nats-Marker-Reason") == "" }
	if index := slices.IndexFunc(messages, isEvent); index >= 0 {
		l = linkOf(messages[index], a.stream)
	} else if a.overtaken() != "" {
		if r.marker == nil {
			return verdict{kind: needMarker}
		}
		if a.isAnchor(*r.marker) {
			l = *r.marker
		}
	}
	if a.isNew {
		a.begin(first, l)
	}
	isEmpty := first.seq == a.position.seq+1 || a.bridges(l)
	switch {
	case a.isBroken(l) && !a.isSuperseded(first):
		return a.suspect(fmt.Sprintf("message %d was removed before it was read", l.previous))
	case a.isShort(first, isEmpty):
		return a.suspect(reasonShort)
	case !isEmpty && a.hasShrunk(first):
		return verdict{kind: reopen, reason: "pending messages were removed"}
	case !isEmpty || !a.isSettled:
		if v := a.examine(r, l, isEmpty); v.kind != accept {
			return v
		}
	}
	a.settle(r)
	deliveries := a.trace(messages, isEmpty)
	a.quietStates = []*streamState{a.state}
	if len(deliveries) < len(messages) {
		return verdict{reopen, "a gap needs a closer look", deliveries}
	}
	return verdict{kind: accept, deliveries: deliveries}
}

func (a *audit) judgeSilence(r *round) verdict {
	// One empty pull proves nothing: it can expire while the server is still searching.
	states := append(slices.Clone(a.quietStates[max(0, len(a.quietStates)-2):]), a.state)
	isProven, v := len(states) == 3, verdict{kind: wait}
	if isProven && a.state.State.LastSeq < a.position.seq {
		return a.rewind()
	}
	if isProven && states[0].State.LastSeq >= a.position.seq {
		v = a.passSilence(r, states[0])
	}
	if v.kind == wait || v.kind == accept {
		a.quietStates = states
	}
	return v
}

// passSilence advances the position to the end of the earlier stream, which has no message for it.
func (a *audit) passSilence(r *round, earlier *streamState) verdict {
	end := earlier.State.LastSeq
	if a.isNew {
		a.position.seq, a.position.floor = end, end
	}
	isEmpty := end == a.position.seq
	isShort := a.backlog > 0 && end >= a.backlogEnd
	hasDoubt := isShort || a.isOtherStream() || a.lacksAnchor() || (!isEmpty && a.overtaken() != "")
	isCheckDue := a.markedSeq < 0 || (r.isDue && a.markedSeq != end)
	if r.marker == nil && (hasDoubt || isCheckDue) {
		return verdict{kind: needMarker}
	}
	switch l := *cmp.Or(r.marker, &link{}); {
	case l.previous > end && covers(a.subject, l.events):
		if hasDoubt {
			return verdict{kind: wait} // that event will arrive, or a later round finds it gone
		}
	case a.isBroken(l):
		return a.suspect(fmt.Sprintf("message %d was removed before it was read", l.previous))
	case isShort && (a.hasBacklogGap || !a.isAnchor(l)):
		return a.suspect(reasonShort)
	default:
		if v := a.examine(r, l, isEmpty || a.bridges(l)); v.kind != accept {
			return v
		}
	}
	a.settle(r)
	if r.marker != nil {
		a.markedSeq = end
	}
	if isShort {
		a.backlog = 0
	}
	if earlier.Now.After(a.position.stored) {
		a.position.stored = earlier.Now
	}
	a.position.seq, a.pending = end, 0
	return verdict{kind: accept}
}

// begin starts a new follower at its first message, whatever was removed before that.
func (a *audit) begin(first *message, l link) {
	s, seq := a.state, first.seq-1
	a.position = position{seq: seq, createdS: s.Created.Unix(), stored: first.stored(), floor: max(a.position.floor, seq)}
	// The server miscounts pending messages if the oldest ones are removed as it starts.
	isExact := !s.isExpired(first.stored().Add(-time.Second)) && s.State.FirstSeq == a.opened.State.FirstSeq
	isCountable := strings.HasPrefix(a.subject, a.stream+".") && (isExact || l.events == a.subject)
	if isCountable && !s.removesSingleMessages() {
		a.backlog, a.backlogEnd = first.pending()+1, max(s.State.LastSeq, first.seq)
	}
}

// examine checks the gap after the position, which l spans.
func (a *audit) examine(r *round, l link, isEmpty bool) verdict {
	p, isOwnLink := a.position, l.events == a.subject
	switch {
	case a.isAnchor(l):
	case a.isOtherStream():
		return a.suspect(reasonRecreated)
	case isOwnLink && p.accountsFor(l.previous):
	case r.state == nil:
		return verdict{kind: needState}
	case !isEmpty && a.overtaken() != "":
		return a.suspect(a.overtaken())
	case !a.lacksAnchor():
	case r.search == nil:
		return verdict{kind: needSearch}
	case (r.search.newerSeq > 0 && r.search.newerSeq < p.anchor) || (isOwnLink && l.previous < p.anchor):
		return a.suspect(reasonRestored)
	case !isEmpty && !a.hasWitness(r):
		return a.suspect("all messages that were read are gone, as they are after a purge")
	}
	return verdict{kind: accept}
}

// trace follows a round whose first gap has passed, and advances over the messages that are safe.
func (a *audit) trace(messages []*message, isFirstGapEmpty bool) (deliveries []delivery) {
	p := &a.position
	if len(a.lastEvents) > collectionsKept {
		a.lastEvents, a.baseline = map[string]int64{}, p.anchor
	}
	for index, m := range messages {
		l, isEmpty := linkOf(m, a.stream), isFirstGapEmpty
		if index > 0 {
			isEmpty = m.seq == p.seq+1 || (l.events == a.subject && l.previous == p.anchor)
			if (a.isBroken(l) && !a.isSuperseded(m)) || (!isEmpty && a.hasShrunk(m)) || a.isShort(m, isEmpty) {
				break
			}
		}
		if a.backlog > 0 {
			a.hasBacklogGap = a.hasBacklogGap || !isEmpty
			if a.backlog--; m.seq > a.backlogEnd {
				a.backlog = 0
			}
		}
		p.seq, p.stored, a.pending = m.seq, m.stored(), m.pending()
		if !m.isTransient() {
			p.anchor, p.anchorNs = m.seq, m.stored().UnixNano()
			a.hasReadAnchor, a.anchorSubject = true, m.Subject()
			if isEvent := strings.HasPrefix(m.Subject(), a.stream+"."); isEvent && l.events != "" {
				a.lastEvents[l.events] = m.seq
			} else if isEvent {
				a.baseline = m.seq // it may be an event of any collection
			}
		}
		deliveries = append(deliveries, delivery{m, *p})
	}
	return deliveries
}

// settle records that the gap after the position has passed, and what became of the anchor.
func (a *audit) settle(r *round) {
	a.position.createdS = a.state.Created.Unix()
	if a.hasWitness(r) {
		a.anchorSubject = r.search.oldestSubject
	} else if r.state != nil && a.isAnchorGone() {
		a.position.anchorNs, a.anchorSubject = 0, ""
	}
	a.isSettled, a.hasAccepted, a.isNew, a.hasSuspicion = true, true, false, false
}

// suspect reports a loss only if a second consumer comes to that conclusion as well.
func (a *audit) suspect(reason string) verdict {
	if a.hasSuspicion {
		return verdict{kind: lost, reason: reason}
	}
	a.hasSuspicion = true
	return verdict{kind: reopen, reason: reason}
}

// rewind handles a stream that has changed before the position. After the anchor, that is safe.
func (a *audit) rewind() verdict {
	p := &a.position
	if a.isOtherStream() {
		return a.suspect(reasonRecreated)
	}
	if p.anchor != 0 && !a.hasReadAnchor {
		return a.suspect(reasonRestored)
	}
	if p.seq = p.anchor; p.anchorNs != 0 {
		p.stored = time.Unix(0, p.anchorNs)
	}
	return verdict{kind: reopen, reason: "the stream has changed after the last delivered message"}
}

func (a *audit) hasWitness(r *round) bool {
	return r.search != nil && r.search.oldestSeq > 0 && r.search.oldestSeq <= a.position.seq
}

func (a *audit) isAnchor(l link) bool {
	return l.events == a.subject && l.previous > 0 && l.previous == a.position.anchor
}

// isBroken says whether a link refers to an event that should have been delivered, and wasn't.
func (a *audit) isBroken(l link) bool {
	if l.previous <= a.position.floor || !covers(a.subject, l.events) {
		return false
	}
	if l.events == a.subject {
		return l.previous > a.position.anchor
	}
	// A marker may spell the filter differently than the events do, so try every collection.
	return l.previous > max(a.lastEvents[l.events], a.baseline) &&
		!slices.Contains(slices.Collect(maps.Values(a.lastEvents)), l.previous)
}

// bridges says whether a link shows that the gap after the position has no matching event.
func (a *audit) bridges(l link) bool {
	if l.events == a.subject {
		return a.position.accountsFor(l.previous)
	}
	return covers(l.events, a.subject) && l.previous <= a.position.seq
}

// isSuperseded says whether the stream drops a document's older events when a new one arrives.
func (a *audit) isSuperseded(m *message) bool {
	key := m.header("Mnc-Id") // without it, the subject ends with the id
	isKey := func(token string) bool { return keyToToken(token) == key }
	return a.state.isCompacted() && (key == "" || slices.ContainsFunc(strings.Split(m.Subject(), "."), isKey))
}

func (a *audit) hasShrunk(m *message) bool {
	return m.pending()+1 < a.pending && !a.state.removesSingleMessages()
}

// isShort says whether a new follower's backlog has lost messages before this one.
func (a *audit) isShort(m *message, isEmpty bool) bool {
	if a.backlog == 0 || (isEmpty && !a.hasBacklogGap) {
		return false
	}
	return m.seq > a.backlogEnd || m.pending()+1 < a.backlog
}

// isOtherStream says whether the creation time has changed, and nothing shows that to be spurious.
func (a *audit) isOtherStream() bool {
	p, s := a.position, a.state
	if s.Created.Unix() == p.createdS || a.hasReadAnchor {
		return false
	}
	first := s.Now
	if s.State.Messages > 0 {
		first = s.State.First
	}
	beganNs := min((s.Created.Unix()+1)*int64(time.Second), first.UnixNano())
	isOlder := beganNs <= max(p.stored.UnixNano(), p.anchorNs)
	return !(isOlder && s.Created.Unix() > p.createdS)
}

func (a *audit) isAnchorGone() bool {
	if a.anchorSubject != "" && len(a.state.State.Subjects) == 0 {
		return true
	}
	return !(a.hasReadAnchor || a.isSettled || a.state.isCompacted())
}

// lacksAnchor says whether the anchor is gone although nothing routine has removed it.
func (a *audit) lacksAnchor() bool {
	p, s := a.position, a.state
	isEvicted := p.anchor < s.State.FirstSeq && !s.isCompacted()
	isDiscarded := strings.HasPrefix(a.subject, a.stream+"_deadletter.")
	isExplained := isEvicted || isDiscarded || s.isExpired(time.Unix(0, p.anchorNs))
	return p.anchorNs > 0 && s.keepsReadMessages() && !isExplained && a.isAnchorGone()
}

// overtaken returns why a limit may have removed messages after the position, or "".
func (a *audit) overtaken() string {
	p, s := a.position, a.state
	if s.isExpired(p.stored) {
		return fmt.Sprintf("the position is older than the maximum age of %g s", s.Config.MaxAge.Seconds())
	}
	// In a key-value bucket, the first message is gone whenever its key gets a new value.
	isRoutine := s.removesSingleMessages() && !s.evicts() && a.hasAccepted
	knownSeq := p.seq
	if p.anchor <= 0 {
		knownSeq = max(p.seq, p.floor)
	}
	if s.State.FirstSeq > knownSeq+1 && !isRoutine {
		return fmt.Sprintf("a limit or a purge has removed the messages before %d", s.State.FirstSeq)
	}
	return ""
}

// linkOf returns the link of an event or a marker.
func linkOf(m *message, stream string) link {
	first, rest, _ := strings.Cut(m.Subject(), ".")
	if m.header("Nats-Stream-Source") != "" { // a copy, with other sequence numbers
		return link{}
	}
	if first == stream+"_position" {
		return publicationIn(m, stream).link
	}
	number, events, _ := strings.Cut(m.header("Mnc-Previous"), " ")
	previous, err := strconv.ParseInt(number, 10, 64)
	if err != nil || first != stream {
		return link{}
	}
	name, _, _ := strings.Cut(rest, ".")
	return link{cmp.Or(events, stream+"."+name+".>"), resolveLink(previous, m.seq)}
}

// resolveLink returns a sequence number. A negative link is relative to the message that has it.
func resolveLink(link, seq int64) int64 {
	if link < 0 {
		return seq + link
	}
	return link
}

// covers says whether the filter wide matches every subject that narrow matches.
func covers(wide, narrow string) bool {
	if wide == narrow {
		return true
	}
	wides, narrows := strings.Split(wide, "."), strings.Split(narrow, ".")
	for index, token := range wides {
		switch {
		case index == len(narrows):
			return false
		case token == ">":
			return true
		case narrows[index] == ">" || (token != "*" && token != narrows[index]):
			return false
		}
	}
	return len(wides) == len(narrows)
}

// --- following messages ---------------------------------------------------------------------------

// publication says how mnc publishes a collection.
type publication struct {
	subject        string // the filter for the collection's events
	link           link   // refers to the last event
	database       string
	omitsDocuments bool       // whether an update may lack a document that exists
	partitions     partitions // the zero value if there are none, or the marker doesn't name them
}

// partitions says how {partition:N} in NATS_SUBJECT divides a collection's events.
type partitions struct {
	pattern string // the subject filter with {partition} in the partition's place
	count   int
}

func (p partitions) filter(number int) string {
	return strings.Replace(p.pattern, "{partition}", strconv.Itoa(number), 1)
}

// drops returns the filter for events of the whole collection, such as drops and snapshot boundaries.
func (p partitions) drops() string { return strings.Replace(p.pattern, "{partition}", "k:null", 1) }

var (
	trailingWildcards = regexp.MustCompile(`(\.\*)+$`)
	numericToken      = regexp.MustCompile(`(^|\.)[0-9]+(\.|$)`)
)

func publicationIn(marker *message, stream string) *publication {
	_, name, _ := strings.Cut(marker.Subject(), ".")
	var fields struct {
		Events, Database string
		Previous         *int64
		Settings         struct {
			FullDocument, Payload string
			Partitions            struct{ Token, Count int }
		}
	}
	_ = json.Unmarshal(marker.Data(), &fields) // anything else says nothing
	found := &publication{
		subject: cmp.Or(fields.Events, stream+"."+name+".*.*"), database: fields.Database,
		omitsDocuments: slices.Contains([]string{"off", "whenAvailable"}, fields.Settings.FullDocument) ||
			strings.HasPrefix(fields.Settings.Payload, "field:"),
	}
	if tokens, p := strings.Split(found.subject, "."), fields.Settings.Partitions; p.Token > 0 && p.Token < len(tokens) {
		tokens[p.Token] = "{partition}"
		found.partitions = partitions{trailingWildcards.ReplaceAllString(strings.Join(tokens, "."), ".>"), p.Count}
	}
	// A marker keeps its subject when the default database changes, but the events don't.
	_, shortName, _ := strings.Cut(name, "%2E")
	for _, each := range []string{name, shortName, toName(fields.Database) + "%2E" + name} {
		if strings.HasPrefix(found.subject+".", stream+"."+each+".") {
			found.subject = stream + "." + each + ".>"
		}
	}
	if fields.Previous != nil {
		found.link = link{found.subject, resolveLink(*fields.Previous, marker.seq)}
	}
	return found
}

// findPublication looks for a collection under name, which is encoded as in subjects. It returns
// nil if there is none.
func (a *api) findPublication(ctx context.Context, name string) (*publication, error) {
	found, err := a.readMarker(ctx, name)
	if found != nil || err != nil || strings.Count(name, "%2E") != 1 {
		return found, err
	}
	// Subjects omit the default database, and only the messages say which one that is.
	database, shortName, _ := strings.Cut(name, "%2E")
	if found, err = a.readMarker(ctx, shortName); found == nil && err == nil {
		found, err = a.readLastEvent(ctx, a.stream+"."+shortName+".>")
	}
	if errors.Is(err, ErrPermissionDenied) || (found != nil && toName(found.database) != database) {
		return nil, nil // it is somebody else's collection
	}
	return found, err
}

var lastMessage = jetstream.ConsumerConfig{DeliverPolicy: jetstream.DeliverLastPolicy}

func (a *api) readMarker(ctx context.Context, name string) (*publication, error) {
	subject := a.stream + "_position." + name
	state, err := a.streamState(ctx, subject)
	if err != nil || len(state.State.Subjects) == 0 {
		return nil, err
	}
	marker, err := a.find(ctx, subject, state, lastMessage)
	if marker == nil || len(marker.Data()) == 0 {
		return nil, err
	}
	return publicationIn(marker, a.stream), nil
}

func (a *api) readLastEvent(ctx context.Context, subject string) (*publication, error) {
	state, err := a.streamState(ctx, "")
	if err != nil {
		return nil, err
	}
	event, err := a.find(ctx, subject, state, lastMessage)
	if event == nil {
		return nil, err
	}
	var fields struct{ NS struct{ DB string } }
	if names := strings.Split(event.header("ce-source"), "/"); len(names) > 1 {
		fields.NS.DB, _ = url.PathUnescape(names[1])
	} else {
		_ = json.Unmarshal(event.Data(), &fields) // anything else names no database
	}
	return &publication{subject: subject, database: fields.NS.DB}, nil
}

// reader fetches what the audit asks for, and replaces its consumer after every interruption.
type reader struct {
	api                 *api
	subject, collection string
	name                string // the collection whose marker applies, as in subjects; may be empty
	followsMarker       bool   // whether the marker determines the filter
	start               *position
	needsHistory        bool
	owesEmptyRound      bool // whether to return the next new position without waiting for quietInterval
	hasWarned           bool
	fromNow             bool
	wantsDrops          bool
	mayLackDrops        bool   // whether a marker that names the partitions may yet call for drops or a warning
	drops               string // the second filter of a partition's follower, for drops and snapshot boundaries

	audit       *audit
	consumer    *consumer
	publication *publication
	describedAt time.Time // by the server's clock
	returnedAt  time.Time
}

var streamName = regexp.MustCompile(`^[^\s.*>]+$`)

// newReader takes the filter from the collection's marker if subject is empty and collection is not.
func newReader(
	js jetstream.JetStream, stream, subject, collection, start string, complete, fromNow bool, collectionEvents *bool,
) (_ *reader, err error) {
	if !streamName.MatchString(stream) {
		return nil, fmt.Errorf("%w: %q", jetstream.ErrInvalidStreamName, stream)
	}
	if complete && fromNow {
		return nil, errors.New("Complete and FromNow exclude each other")
	}
	r := &reader{
		api:     &api{js: js, stream: stream, isStreamKnown: start != ""},
		subject: cmp.Or(subject, ">"), collection: collection, name: toName(collection),
		followsMarker: subject == "" && collection != "", needsHistory: complete && start == "",
		owesEmptyRound: collection != "", returnedAt: time.Now(),
		fromNow: fromNow, wantsDrops: collectionEvents != nil && *collectionEvents,
		mayLackDrops: numericToken.MatchString(subject) && (collectionEvents == nil || *collectionEvents),
	}
	tokens := strings.Split(subject, ".")
	if r.followsMarker {
		r.subject = stream + "." + r.name + ".>"
	} else if collection == "" && len(tokens) > 2 && tokens[0] == stream && tokens[1] != "*" {
		r.name = tokens[1]
	}
	if start != "" {
		r.start, err = parsePosition(start)
	}
	return r, err
}

// round pulls once and checks the result. It returns errAgain if there is nothing to deliver.
func (r *reader) round(ctx context.Context) (_ batch, err error) {
	if !slices.Contains(r.api.consumers, r.consumer) {
		if r.consumer, err = r.open(ctx); err != nil {
			return batch{}, err
		}
	}
	maxAge := r.audit.state.maxAge()
	messages, err := r.consumer.pull(ctx, min(pullWait, maxAge/10), pullMessages)
	if len(messages) > 0 && r.mayLackDrops {
		if _, err = r.describe(ctx); err == nil {
			err = r.checkFilter()
		}
		if err == nil && r.mayLackDrops {
			if r.mayLackDrops = false; messages[0].header("Mnc-Id") != "" { // custom subjects
				r.warnOfDrops("no readable marker names the partitions")
			}
		}
	}
	if err != nil {
		return batch{}, err
	}
	interval := quietInterval
	if r.isUnpublished() {
		interval = unpublishedInterval
	}
	isDue := r.owesEmptyRound || time.Since(r.returnedAt) >= min(interval, maxAge/5)
	v, err := r.judge(ctx, &round{messages: messages, isDue: isDue})
	switch {
	case err != nil:
		return batch{}, err
	case v.kind == wait:
		return batch{}, errAgain
	case v.kind == reopen && len(v.deliveries) == 0:
		return batch{}, unavailable(v.reason)
	case v.kind == reopen:
		r.api.releaseAll()
	}
	r.api.failures, r.api.silences, r.needsHistory = 0, 0, false
	if len(v.deliveries) == 0 {
		if !isDue {
			return batch{}, errAgain
		}
		r.owesEmptyRound = false
		r.warnIfUnpublished()
	}
	r.returnedAt = time.Now()
	return batch{v.deliveries, r.audit.position}, nil
}

func (r *reader) open(ctx context.Context) (*consumer, error) {
	if r.fromNow && r.start == nil {
		now, err := r.api.streamState(ctx, "")
		if err != nil {
			return nil, err
		}
		end := now.State.LastSeq
		r.start = &position{seq: end, createdS: now.Created.Unix(), stored: now.Now, anchor: unknownAnchor, floor: end}
	}
	if r.audit == nil && r.collection != "" {
		if _, err := r.describe(ctx); err != nil {
			return nil, err
		}
		if r.followsMarker && r.publication != nil {
			r.subject = r.publication.subject
		}
		r.addDrops()
	}
	state, err := r.api.streamState(ctx, "")
	if err != nil {
		return nil, err
	}
	r.api.isStreamKnown = true
	if r.audit == nil {
		r.audit = newAudit(r.api.stream, r.subject, r.start, r.needsHistory, state)
	}
	subject, filters := r.filters()
	consumer, err := r.api.createConsumer(ctx, subject, state.Cluster.Leader, jetstream.ConsumerConfig{
		DeliverPolicy:  jetstream.DeliverByStartSequencePolicy,
		OptStartSeq:    uint64(r.audit.open(state)),
		FilterSubjects: filters,
	})
	if r.drops != "" && errors.Is(err, ErrPermissionDenied) { // two filters need a permission of their own
		r.warnOfDrops(err.Error())
		return r.open(ctx)
	}
	return consumer, err
}

// filters returns the subject and the FilterSubjects for a new consumer.
func (r *reader) filters() (string, []string) {
	if r.drops == "" {
		return r.subject, nil
	}
	return ">", []string{r.subject, r.drops}
}

// addDrops adds the second filter if a partition's follower wants it, and says whether it was added.
// It can't be the default: followers that share a table would erase each other's rows.
func (r *reader) addDrops() bool {
	if !r.mayLackDrops || r.publication == nil || r.publication.partitions.count == 0 {
		return false
	}
	r.mayLackDrops = false
	p, tokens := r.publication.partitions, strings.Split(r.subject, ".")
	index := slices.Index(strings.Split(p.pattern, "."), "{partition}")
	if index < 0 || index >= len(tokens) || !numericToken.MatchString(tokens[index]) {
		return false
	}
	if r.wantsDrops {
		r.drops = p.drops()
	} else {
		slog.Warn(fmt.Sprintf("mnc: the follower of the partition %s misses drops, renames and snapshot boundaries, "+
			"so it may keep removed documents: set CollectionEvents to new(true) and apply them only to this "+
			"partition's documents, or to new(false) to go without; see docs/clients.md#follow-one-partition", r.subject))
	}
	return r.drops != ""
}

func (r *reader) warnOfDrops(reason string) {
	r.mayLackDrops, r.drops = false, ""
	slog.Warn(fmt.Sprintf("mnc: if the filter %s selects a partition, it misses drops and snapshot boundaries: %s",
		r.subject, reason))
}

// judge returns the audit's verdict once it has all facts.
func (r *reader) judge(ctx context.Context, pull *round) (v verdict, err error) {
	for err == nil {
		switch v = r.audit.judge(pull); v.kind {
		case needState:
			pull.state, err = r.api.streamState(ctx, r.audit.anchorSubject)
		case needMarker:
			if pull.marker, err = r.describe(ctx); err == nil {
				err = r.checkFilter()
			}
		case needSearch:
			pull.search, err = r.search(ctx)
		case lost:
			err = r.lost(v.reason)
		default:
			return v, nil
		}
	}
	return v, err
}

func (r *reader) search(ctx context.Context) (*search, error) {
	after := time.Unix(0, r.audit.position.anchorNs).Truncate(time.Millisecond).Add(time.Millisecond)
	subject, filters := r.filters()
	newer, err := r.api.find(ctx, subject, r.audit.state, jetstream.ConsumerConfig{
		DeliverPolicy: jetstream.DeliverByStartTimePolicy, OptStartTime: &after, HeadersOnly: true, FilterSubjects: filters,
	})
	if err != nil {
		return nil, err
	}
	oldest, err := r.api.find(ctx, subject, r.audit.state, jetstream.ConsumerConfig{HeadersOnly: true, FilterSubjects: filters})
	if err == nil && (oldest == nil || oldest.seq > r.audit.position.seq) {
		var anchor *message
		anchor, err = r.findAnchorAmongDrops(ctx)
		oldest = cmp.Or(anchor, oldest)
	}
	if err != nil || oldest == nil {
		return &search{}, err
	}
	return &search{oldest.seq, oldest.Subject(), cmp.Or(newer, &message{}).seq}, nil
}

// findAnchorAmongDrops looks outside the filter, in case the position is from a run with the second filter.
func (r *reader) findAnchorAmongDrops(ctx context.Context) (*message, error) {
	if r.drops != "" || r.publication == nil || r.publication.partitions.count == 0 {
		return nil, nil
	}
	p := r.audit.position
	found, err := r.api.find(ctx, r.publication.partitions.drops(), r.audit.state, jetstream.ConsumerConfig{
		DeliverPolicy: jetstream.DeliverByStartSequencePolicy, OptStartSeq: uint64(p.anchor), HeadersOnly: true,
	})
	if found != nil && found.seq == p.anchor && found.stored().UnixNano() == p.anchorNs {
		return found, nil
	}
	if errors.Is(err, ErrPermissionDenied) {
		return nil, nil
	}
	return nil, err
}

// describe reads the collection's marker, if there is one that the user may read, and returns its link.
func (r *reader) describe(ctx context.Context) (*link, error) {
	if r.name == "" {
		return &link{}, nil
	}
	found, err := r.api.findPublication(ctx, r.name)
	if errors.Is(err, ErrPermissionDenied) && !r.followsMarker {
		r.name, err = "", nil // users who were set up for version 1.0 can't read markers
	}
	if found == nil {
		return &link{}, err
	}
	r.publication = found
	return &found.link, nil
}

// checkFilter starts again if the marker names another filter.
func (r *reader) checkFilter() error {
	if r.addDrops() {
		return unavailable("the marker now names the partitions")
	}
	if !r.followsMarker || r.publication == nil || r.publication.subject == r.subject {
		return nil
	}
	start := r.audit.position
	if r.hasRead() {
		return r.lost("NATS_SUBJECT has changed")
	}
	start.seq, r.start, r.audit = 0, &start, nil
	if start.anchor == unknownAnchor {
		start.seq = start.floor
	}
	return unavailable("the collection has got its first marker")
}

// hasRead says whether an event may have been delivered. A start from now has no anchor.
func (r *reader) hasRead() bool {
	anchor := r.audit.position.anchor
	return anchor > 0 || (anchor == unknownAnchor && !r.fromNow)
}

func (r *reader) isUnpublished() bool {
	return r.collection != "" && r.name != "" && r.publication == nil && !r.hasRead()
}

func (r *reader) warnIfUnpublished() {
	if r.isUnpublished() && !r.hasWarned {
		r.hasWarned = true
		warnOfUnpublished(r.api.stream, r.collection)
	}
}

func warnOfUnpublished(stream, collection string) {
	slog.Warn(fmt.Sprintf("mnc: the stream %s has no collection %s: check the name, and that "+
		"MONGO_WATCH_COLLECTIONS has it; waiting for its first change", stream, collection))
}

// omitsDocuments says whether mnc published updates without documents that exist when it stored m.
func (r *reader) omitsDocuments(m *message) attempt[bool] {
	return withBackoff(r.api, func(ctx context.Context) (bool, error) {
		if m.stored().Sub(r.describedAt) > time.Second { // the settings may have changed
			state, err := r.api.streamState(ctx, "")
			if err == nil {
				_, err = r.describe(ctx)
			}
			if err != nil {
				return false, err
			}
			r.describedAt = state.Now
		}
		return r.publication != nil && r.publication.omitsDocuments, nil
	})
}

func (r *reader) lost(reason string) error {
	kind := ErrChangesLost
	if r.needsHistory {
		kind = ErrHistoryIncomplete
	}
	return fmt.Errorf("%w: stream %s, after message %d: %s", kind, r.api.stream, r.audit.position.seq, reason)
}

// --- the JetStream API ----------------------------------------------------------------------------

// api sends plain requests about one stream, and owns the consumers that it creates. The package
// jetstream turns a missing permission into a timeout, and doesn't report whether a pull ended
// because the server had no more messages or a reply was lost.
type api struct {
	js                 jetstream.JetStream
	stream             string
	isStreamKnown      bool // whether a missing stream is worth waiting for, because it has existed
	consumers          []*consumer
	failures, silences int
}

// These are the server's error codes.
const (
	tooManyConsumers jetstream.ErrorCode = 10026
	streamNotFound   jetstream.ErrorCode = 10059
	noTier           jetstream.ErrorCode = 10120
	tooManyReplicas  jetstream.ErrorCode = 10126
	inactiveTooLong  jetstream.ErrorCode = 10153
)

var (
	// A missing account or stream, and JetStream being disabled.
	missingCodes = []jetstream.ErrorCode{10035, 10039, 10059, 10076}
	// The errors with status 503 that no waiting fixes.
	unsupportedCodes = []jetstream.ErrorCode{10010, 10036}
	transientCodes   = []jetstream.ErrorCode{
		10118, 10119, 10194, 10195, // the stream or the consumer is offline
		10007, 10009, 10041, 10124, 10202, 10226, // the cluster is changing
		10012, 10014, 10049, 10051, 10096, 10104, // a server is still setting up the stream
		10002, 10026, 10028, 10047, // a limit is reached
	}
)

// classify says whether waiting can fix an error of JetStream. clients/vectors.json has examples.
func classify(status int, code jetstream.ErrorCode) string {
	isBusy := (status == 429 || status == 503) && !slices.Contains(unsupportedCodes, code)
	switch {
	case slices.Contains(missingCodes, code):
		return "missing"
	case isBusy || slices.Contains(transientCodes, code):
		return "transient"
	}
	return "permanent"
}

// unavailable is a failure that another attempt, with a new consumer, can fix.
type unavailable string

func (u unavailable) Error() string { return string(u) }

const (
	errNoResponders = unavailable("no server offers JetStream")
	errDisconnected = unavailable("the connection to NATS was lost")
)

// withBackoff turns the errors that waiting can fix into a pause and errAgain. Any failure releases
// all consumers.
func withBackoff[T any](a *api, work attempt[T]) attempt[T] {
	return func(ctx context.Context) (T, error) {
		result, err := work(ctx)
		if err == nil || err == errAgain {
			return result, err
		}
		a.releaseAll()
		canPass := errors.As(err, new(unavailable))
		if answer, isAnswer := err.(*jetstream.APIError); isAnswer {
			kind := classify(answer.Code, answer.ErrorCode)
			canPass = kind == "transient" || (kind == "missing" && a.isStreamKnown)
			if !canPass && answer.ErrorCode == streamNotFound {
				err = jetstream.ErrStreamNotFound
			}
		}
		if !canPass {
			return result, err
		}
		if a.failures++; a.failures%30 == 5 {
			slog.Warn(fmt.Sprintf("mnc: waiting for the stream %s: %v", a.stream, err))
		}
		pause := min(time.Second, time.Duration(a.failures*a.failures)*50*time.Millisecond)
		return result, cmp.Or(sleep(ctx, pause), errAgain)
	}
}

func sleep(ctx context.Context, duration time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(duration):
		return nil
	}
}

func isNotFound(err error) bool {
	var apiError *jetstream.APIError
	return errors.As(err, &apiError) && apiError.Code == 404
}

func (a *api) subject(verb string) string {
	options := a.js.Options()
	if options.Domain != "" {
		return "$JS." + options.Domain + ".API." + verb
	}
	return strings.TrimSuffix(cmp.Or(options.APIPrefix, jetstream.DefaultAPIPrefix), ".") + "." + verb
}

// bodyForInbox is a request's body that depends on the subject of its replies.
type bodyForInbox func(inbox string) any

// exchange sends a request, and passes each reply to receive until that returns true or an error.
func (a *api) exchange(ctx context.Context, verb string, body any, minTimeout time.Duration, receive func(*nats.Msg) (bool, error)) error {
	return a.send(ctx, a.subject(verb), body, minTimeout, receive)
}

// send works like exchange, for any subject. A body that is a string is sent as it is.
func (a *api) send(ctx context.Context, subject string, body any, minTimeout time.Duration, receive func(*nats.Msg) (bool, error)) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	conn := a.js.Conn()
	inbox := conn.NewInbox()
	if makeBody, needsInbox := body.(bodyForInbox); needsInbox {
		body = makeBody(inbox)
	}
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
	timeout := max(minTimeout, timeouts[min(a.silences, len(timeouts)-1)])
	// The connection's callbacks belong to the application, so its state is polled.
	poll := time.NewTicker(20 * time.Millisecond)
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
				a.silences++
				return unavailable("JetStream doesn't answer")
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
	config.MemoryStorage = true   // so that it doesn't outlive a restart that loses messages
	replicas := []int{3, 5, 2, 4} // for an account without the tier R1
	problem := "no consumer was placed on the stream's leader"
	for attempt := 1; attempt <= createAttempts; attempt++ {
		config.Name = newConsumerName()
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
		case answer.ErrorCode == tooManyConsumers:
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

func newConsumerName() string { return "mnc-" + rand.Text()[:22] }

// release makes the server delete a consumer within a second. Shortening the consumer's life needs
// no permission beyond the one to create it.
func (a *api) release(c *consumer) {
	a.consumers = slices.DeleteFunc(a.consumers, func(each *consumer) bool { return each == c })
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

// object returns jetstream.ErrObjectNotFound if the object or one of its chunks is missing.
func (a *api) object(ctx context.Context, bucket, name string) ([]byte, error) {
	payload, err := a.readObject(ctx, bucket, name)
	switch {
	case errors.Is(err, jetstream.ErrStreamNotFound.APIError()):
		return nil, fmt.Errorf("%w: %w", jetstream.ErrObjectNotFound, jetstream.ErrBucketNotFound)
	case isNotFound(err):
		return nil, jetstream.ErrObjectNotFound
	case !isDenialOf(err, a.subject("STREAM.MSG.GET."+a.stream)):
		return payload, err
	}
	// Users who were set up for version 1.0 may have DIRECT.GET, which the library uses, instead of
	// MSG.GET. The library reports a denial as a timeout.
	openCtx, cancel := context.WithTimeout(ctx, a.js.Options().DefaultTimeout)
	defer cancel()
	if store, storeErr := a.js.ObjectStore(openCtx, bucket); storeErr == nil {
		ctx, cancel := context.WithTimeout(ctx, largeMessageTimeout)
		defer cancel()
		if payload, getErr := store.GetBytes(ctx, name); getErr == nil || getErr == jetstream.ErrObjectNotFound {
			return payload, getErr
		}
	}
	return nil, cmp.Or(ctx.Err(), err)
}

func (a *api) readObject(ctx context.Context, bucket, name string) ([]byte, error) {
	verb := "STREAM.MSG.GET." + a.stream
	query := map[string]string{"last_by_subj": "$O." + bucket + ".M." + base64.URLEncoding.EncodeToString([]byte(name))}
	var stored, again struct{ Message struct{ Data []byte } }
	if err := a.request(ctx, verb, query, &stored); err != nil {
		return nil, err
	}
	var meta jetstream.ObjectInfo
	if json.Unmarshal(stored.Message.Data, &meta) != nil || meta.Deleted {
		return nil, jetstream.ErrObjectNotFound
	}
	// Use a consumer: MSG.GET returns base64, so a chunk could exceed a leaf node's max_payload.
	subject := "$O." + bucket + ".C." + meta.NUID
	chunks, err := a.pullAll(ctx, subject, int(meta.Chunks))
	if denial := err; errors.Is(denial, ErrPermissionDenied) {
		if chunks, err = a.receiveAll(ctx, subject, int(meta.Chunks)); errors.Is(err, ErrPermissionDenied) {
			err = denial // report the permission that the manual lists
		}
	}
	if err != nil {
		return nil, err
	}
	var payload []byte
	var lastSeq int64
	for _, chunk := range chunks {
		payload, lastSeq = append(payload, chunk.Data()...), chunk.seq
	}
	if len(chunks) >= int(meta.Chunks) {
		return payload, nil
	}
	if err := a.request(ctx, verb, query, &again); err != nil || !bytes.Equal(again.Message.Data, stored.Message.Data) {
		return nil, cmp.Or[error](err, unavailable("the object was stored again while it was being read"))
	}
	// The leader answers this, and finds nothing unless it has more than the consumer had.
	err = a.request(ctx, verb, map[string]any{"seq": lastSeq + 1, "next_by_subj": subject}, &again)
	return nil, cmp.Or[error](err, unavailable("the object was read from a replica that is catching up"))
}

// pullAll returns count messages from any of the stream's servers, or as many as that has.
func (a *api) pullAll(ctx context.Context, subject string, count int) (messages []*message, err error) {
	consumer, err := a.createConsumer(ctx, subject, "", jetstream.ConsumerConfig{})
	if err != nil {
		return nil, err
	}
	defer a.release(consumer)
	for err == nil && len(messages) < count && consumer.pending > 0 {
		var pulled []*message
		pulled, err = consumer.pull(ctx, pullWait, pullMessages)
		messages = append(messages, pulled...)
	}
	return messages, err
}

// receiveAll works like pullAll, for users who were set up for version 1.0. They may only create
// push consumers, either with a name or without one.
func (a *api) receiveAll(ctx context.Context, subject string, count int) ([]*message, error) {
	// Other users lack this permission, and also the one for flow control, which a larger object needs.
	if _, err := a.streamState(ctx, ""); err != nil {
		return nil, err
	}
	messages, err := a.receiveAs(ctx, newConsumerName(), subject, count)
	if errors.Is(err, ErrPermissionDenied) {
		return a.receiveAs(ctx, "", subject, count)
	}
	return messages, err
}

// receiveAs reads from a push consumer, which the server deletes once nobody listens.
func (a *api) receiveAs(ctx context.Context, name, subject string, count int) (messages []*message, err error) {
	verb, conn := "CONSUMER.CREATE."+a.stream, a.js.Conn()
	if name != "" {
		verb += "." + name + "." + subject
	}
	body := bodyForInbox(func(inbox string) any {
		return map[string]any{"stream_name": a.stream, "config": jetstream.ConsumerConfig{
			Name: name, FilterSubject: subject, DeliverSubject: inbox, AckPolicy: jetstream.AckNonePolicy,
			FlowControl: true, IdleHeartbeat: time.Second, InactiveThreshold: time.Second / 2, MemoryStorage: true,
		}}
	})
	err = a.exchange(ctx, verb, body, largeMessageTimeout, func(reply *nats.Msg) (bool, error) {
		isStatus := reply.Header.Get("Status") != ""
		switch flowControl := cmp.Or(reply.Reply, reply.Header.Get("Nats-Consumer-Stalled")); {
		case isStatus && flowControl == "":
			return true, nil // a heartbeat: the server has nothing more
		case isStatus && isDenialOf(conn.LastError(), flowControl):
			return true, ErrPermissionDenied
		case isStatus:
			return false, conn.Publish(flowControl, nil)
		case reply.Reply == "":
			return false, errorIn(reply)
		}
		next, err := toMessage(reply, len(messages)+1)
		messages = append(messages, next)
		return len(messages) == count, err
	})
	return messages, err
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
		return len(messages) == batch, err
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
		return nil, unavailable("messages were lost in transit")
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

// isTransient says whether the stream removes the message regardless of its limits, as it does markers.
func (m *message) isTransient() bool {
	return m.header("Nats-Rollup") != "" || m.header("Nats-TTL") != ""
}

func (m *message) stored() time.Time                { return m.metadata.Timestamp }
func (m *message) pending() int64                   { return int64(m.metadata.NumPending) }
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
		slog.Warn("mnc: " + method + "() has no effect on this message: to have a change retried, " +
			"use a Worker and return an error from its handler")
	}
	return nil
}

// --- document ids ---------------------------------------------------------------------------------

// ObjectID is an _id of this type, as 24 hexadecimal digits.
type ObjectID string

// UUID is an _id of this type, as in 550e8400-e29b-41d4-a716-446655440000.
type UUID string

var (
	likeOthers = regexp.MustCompile(`^([0-9A-Fa-f]{24}|-?[0-9]+|)$|^[a-z]:`)
	objectID   = regexp.MustCompile(`^[0-9a-f]{24}$`)
	escape     = strings.NewReplacer("+", "%20", "%3A", ":", "%40", "@", ".", "%2E", "~", "%7E")
	toKey      = strings.NewReplacer("%", "==", ":", "=3A", "@", "=40")
	keyEscape  = regexp.MustCompile(`=(=|[0-9A-F]{2})`)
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
		return bounded(token), nil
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
	token := keyToToken(key)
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

func keyToToken(key string) string {
	if strings.Contains(key, "(") { // the token of a document, with = after each field's name
		return key
	}
	return keyEscape.ReplaceAllStringFunc(key, func(escaped string) string {
		if code, err := strconv.ParseUint(escaped[1:], 16, 8); err == nil {
			return string(rune(code))
		}
		return "%"
	})
}

// toName returns a collection's name as in subjects.
func toName(collection string) string {
	return bounded(strings.ReplaceAll(escape.Replace(url.QueryEscape(collection)), ":", "%3A"))
}

func bounded(token string) string {
	if len(token) > 200 {
		return fmt.Sprintf("h:%x", sha256.Sum256([]byte(token)))
	}
	return token
}
