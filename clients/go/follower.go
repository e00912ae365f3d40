// Follows a stream's messages in order.
//
// A follower reads in rounds: it pulls a batch, has the audit check that nothing is missing before
// or within the batch, and only then hands the batch to the caller.

package mnc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

const (
	// Without messages, a new position is returned this often, or five times per max_age.
	quietInterval = 30 * time.Second
	// Replaces quietInterval until a collection has a marker or an event, which may reveal other subjects.
	unpublishedInterval = 3 * time.Second
	followMessages      = 100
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
	*reading
	buffered batch
	position string // the one that the caller was given last
}

// reading is what a cursor shares with its tasks.
type reading struct {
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
	if c.reading == nil || position != c.position {
		c.close()
		reader, err := start()
		if err != nil {
			return nil, err
		}
		c.reading, c.position = &reading{reader: reader}, position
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
	if c.reading != nil {
		c.round.stop()
		c.payload.stop()
		c.settings.stop()
		c.reader.api.releaseAll()
	}
	*c = cursor{}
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
	hasSettledDrops     bool
	mayLackDrops        bool     // whether the marker may call for drops or an error
	drops               []string // the further filters for drops and snapshot boundaries, if subject lacks those

	audit       *audit
	consumer    *consumer
	publication *publication
	published   atomic.Pointer[publication] // the same, for the caller, whose cancelled request may still run
	describedAt time.Time                   // by the server's clock
	returnedAt  time.Time
}

var numericToken = regexp.MustCompile(`(^|\.)[0-9]+(\.|$)`)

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
		mayLackDrops: subject != "" && (collectionEvents == nil || *collectionEvents),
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
	if len(messages) > 0 && r.mayLackDrops && !r.hasSettledDrops {
		err = r.settleDrops(ctx, messages[0])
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
		r.start = &position{seq: end, createdS: now.Created.Unix(), stored: now.Now, anchor: unknownAnchor, preexistingSeq: end}
	}
	if r.audit == nil && r.collection != "" {
		if _, err := r.describe(ctx); err != nil {
			return nil, err
		}
		if r.followsMarker && r.publication != nil {
			r.subject = r.publication.subject
		}
		if _, err := r.addDrops(); err != nil {
			return nil, err
		}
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
	return r.api.createConsumer(ctx, subject, state.Cluster.Leader, jetstream.ConsumerConfig{
		DeliverPolicy:  jetstream.DeliverByStartSequencePolicy,
		OptStartSeq:    uint64(r.audit.open(state)),
		FilterSubjects: filters,
	})
}

// filters returns the subject and the FilterSubjects for a new consumer. Several filters need a
// permission of their own.
func (r *reader) filters() (string, []string) {
	if r.drops == nil {
		return r.subject, nil
	}
	return ">", append([]string{r.subject}, r.drops...)
}

// addDrops sets the further filters if the caller wants them, and says whether they have changed.
// That can't be the default: followers that share a table would erase each other's rows.
func (r *reader) addDrops() (bool, error) {
	drops := r.filtersForDrops(r.wantsDrops)
	if !r.mayLackDrops || drops == nil || slices.Equal(drops, r.drops) {
		return false, nil
	}
	if !r.wantsDrops {
		return false, noChoice(r.subject)
	}
	r.drops = drops
	return true, nil
}

func (r *reader) filtersForDrops(isSubset bool) []string {
	if r.publication == nil || r.publication.events == "" {
		return nil
	}
	return collectionEventFilters(r.publication.events, r.subject, isSubset)
}

// settleDrops reads the marker again, which the first event may have updated.
func (r *reader) settleDrops(ctx context.Context, first *message) error {
	if _, err := r.describe(ctx); err != nil {
		return err
	}
	if err := r.checkFilter(); err != nil {
		return err
	}
	if r.publication == nil || r.publication.events == "" {
		isWhole := covers(r.subject, r.api.stream+"."+r.name+".*.*")
		mayBePartition := numericToken.MatchString(r.subject) && first.header("Mnc-Id") != "" // custom subjects
		if mayBePartition || (r.wantsDrops && !isWhole) {
			return unknownDrops(r.subject)
		}
	}
	r.hasSettledDrops = true
	return nil
}

func noChoice(subject string) error {
	return fmt.Errorf("the filter %s selects some documents, without drops, renames and snapshot boundaries: "+
		"set CollectionEvents to new(true) and apply those events only to these documents, or to new(false) "+
		"if you keep no documents; see docs/followers.md#follow-one-partition", subject)
}

func unknownDrops(subject string) error {
	return fmt.Errorf("the filter %s may select only some documents, but this client can read no position marker "+
		"that says where their drops, renames and snapshot boundaries are: permit reading the marker, follow the "+
		"whole collection, or set CollectionEvents to new(false) to do without those events; "+
		"see docs/followers.md#follow-one-partition", subject)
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

// findAnchorAmongDrops looks outside the filter, in case the position is from a run with further filters.
func (r *reader) findAnchorAmongDrops(ctx context.Context) (*message, error) {
	if r.drops != nil {
		return nil, nil
	}
	p := r.audit.position
	for _, drops := range r.filtersForDrops(true) {
		found, err := r.api.find(ctx, drops, r.audit.state, headersFrom(uint64(p.anchor)))
		if err != nil && !errors.Is(err, ErrPermissionDenied) {
			return nil, err
		}
		if found != nil && found.seq == p.anchor && found.stored().UnixNano() == p.anchorNs {
			return found, nil
		}
	}
	return nil, nil
}

// describe reads the collection's marker, if there is one, and returns its link.
func (r *reader) describe(ctx context.Context) (*link, error) {
	if r.name == "" {
		return &link{}, nil
	}
	found, err := r.api.findPublication(ctx, r.name)
	if errors.Is(err, ErrPermissionDenied) && r.collection == "" {
		// The name is only the filter's second token, which may name somebody else's collection.
		r.name, err = "", nil
	}
	if found == nil {
		return &link{}, err
	}
	r.publication = found
	r.published.Store(found)
	return &found.link, nil
}

// checkFilter starts again if the marker names another filter.
func (r *reader) checkFilter() error {
	if isAdded, err := r.addDrops(); err != nil {
		return err
	} else if isAdded {
		return unavailable("resubscribing to include the collection's drops")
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
		start.seq = start.preexistingSeq
	}
	return unavailable("mnc publishes the collection to other subjects than the follower reads; resubscribing")
}

// hasRead says whether an event may have been delivered. A start from now has no anchor.
func (r *reader) hasRead() bool {
	anchor := r.audit.position.anchor
	return anchor > 0 || (anchor == unknownAnchor && !r.fromNow)
}

func (r *reader) isUnpublished() bool {
	return r.collection != "" && r.publication == nil && !r.hasRead()
}

func (r *reader) warnIfUnpublished() {
	if r.isUnpublished() && !r.hasWarned {
		r.hasWarned = true
		warnOfUnpublished(r.api.stream, r.collection)
	}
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
