// Package mnc is the Go client of mnc: consume a collection's changes in order, or get an error.
//
// [ChangeFollower] returns typed changes, and [Follower] the messages themselves.
//
// JetStream doesn't tell a consumer that messages were removed before it read them, and gaps in
// sequence numbers are normal. So the client reads in rounds: it pulls a batch, checks that nothing
// is missing before or within the batch, and only then returns it.
package mnc

// This file needs no other, so that it can be copied into a project. Its sections are the public
// API, loss detection, the JetStream API, and document ids.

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
	"math"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	// Without messages, a new position is returned this often, or five times per max_age.
	quietInterval = 30 * time.Second
	// How long the server holds a pull open, unless the stream's max_age requires less.
	pullWait = time.Second
	// A server that sends nothing for this long is considered unavailable.
	silenceLimit = 10 * time.Second
	retryPause   = 500 * time.Millisecond
	// The server deletes a consumer after this time without a pull.
	inactiveThreshold       = time.Minute
	oneOffInactiveThreshold = 5 * time.Second
	pullMessages            = 1000
	pullBytes               = 8 << 20
	followMessages          = 100
)

var (
	// ErrChangesLost means that messages after the position may be gone: expired, purged, or lost
	// with the stream.
	ErrChangesLost = errors.New("the stream may lack changes after the position " +
		"(start without a position, and run `mnc snapshot` for the collection)")
	// ErrHistoryIncomplete means that the consumer asked for the complete history, and the stream
	// may lack its beginning. It also matches ErrChangesLost.
	ErrHistoryIncomplete = fmt.Errorf("the history is incomplete: %w", ErrChangesLost)
	// ErrPermissionDenied means that the NATS user lacks a permission. The error names the subject.
	ErrPermissionDenied = errors.New("the NATS user lacks a permission (see docs/clients.md#permissions)")
	// ErrDamagedPayload means that a large payload is missing from the object store, or differs
	// from what was published.
	ErrDamagedPayload = errors.New("a large payload is damaged " +
		"(skip this message with ReturnUnreadable, and run `mnc snapshot` for the collection)")

	// errUnavailable never reaches the caller: the request is retried.
	errUnavailable = errors.New("NATS is unavailable, or a reply was lost")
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

	cursor cursor
}

// Next returns up to 100 messages. If it returns none, only Position has advanced; store that too.
//
// The error may be ErrChangesLost, ErrHistoryIncomplete or ErrPermissionDenied. Next waits while
// NATS is unavailable. A missing stream is an error without a position; with one, Next waits for
// the stream. After any error, including that of ctx, Position is unchanged.
func (f *Follower) Next(ctx context.Context) ([]jetstream.Msg, error) {
	deliveries, err := f.cursor.peek(ctx, f.Position, func() (*reader, error) {
		return newReader(f.JetStream, f.Stream, f.Subject, "", f.Position, f.Complete)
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

// Read returns the payload of a message or of a bucket's entry, from the object store if it is large.
//
// The error may be ErrDamagedPayload or ErrPermissionDenied. Read waits while NATS is unavailable.
func Read(ctx context.Context, js jetstream.JetStream, data []byte) ([]byte, error) {
	isReference := bytes.HasPrefix(data, []byte(`{"_id":{"_data":`)) &&
		bytes.Contains(data, []byte(`"payload":{"bucket":`))
	var event struct {
		Payload struct{ Bucket, Object, SHA256 string }
	}
	if !isReference || json.Unmarshal(data, &event) != nil || event.Payload.SHA256 == "" {
		return data, nil
	}
	place := event.Payload
	payload, err := retry(ctx, func() ([]byte, error) {
		return api{js}.object(ctx, place.Bucket, place.Object)
	})
	switch {
	case errors.Is(err, jetstream.ErrObjectNotFound):
		return nil, fmt.Errorf("%w: in the bucket %s: %w", ErrDamagedPayload, place.Bucket, err)
	case err != nil:
		return nil, err
	case fmt.Sprintf("%x", sha256.Sum256(payload)) != place.SHA256:
		return nil, fmt.Errorf("%w: it has changed in the bucket %s", ErrDamagedPayload, place.Bucket)
	}
	return payload, nil
}

// cursor hands out the messages of a reader's rounds in smaller batches.
type cursor struct {
	reader   *reader
	buffered []delivery
	position string // the one that the caller was given last
}

// peek returns the next messages, or none if only the position has advanced. It starts a new reader
// if the caller has changed the position.
func (c *cursor) peek(ctx context.Context, position string, start func() (*reader, error)) ([]delivery, error) {
	var err error
	if c.reader == nil || position != c.position {
		*c = cursor{position: position}
		if c.reader, err = start(); err != nil {
			return nil, err
		}
	}
	if len(c.buffered) == 0 {
		c.buffered, err = c.reader.next(ctx)
	}
	if err != nil && ctx.Err() == nil {
		c.reader = nil
	}
	return c.buffered, err
}

// advance consumes count messages, and returns the position after them.
func (c *cursor) advance(count int) string {
	position := *c.reader.position
	if count > 0 {
		position = c.buffered[count-1].position
	}
	c.buffered, c.position = c.buffered[count:], position.String()
	return c.position
}

// --- loss detection -------------------------------------------------------------------------------

// position says how far a consumer has read. All three clients use the same text form. Times are
// the server's.
type position struct {
	seq      int64     // every matching message up to this sequence number was delivered
	createdS int64     // when the stream was created
	stored   time.Time // no message after seq is older
	anchor   int64     // the last delivered event: 0 if there was none, or unknownAnchor
	anchorNs int64     // the anchor's timestamp, which identifies it if numbers are reused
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

// isLastDelivered says whether the consumer has missed no event up to the one at seq.
func (p position) isLastDelivered(seq int64) bool {
	return seq == p.anchor || (p.anchor == 0 && seq <= p.floor)
}

// delivery is a message with the position after it.
type delivery struct {
	message  *message
	position position
}

// reader reads a stream in rounds, and returns ErrChangesLost unless it can rule out a loss.
//
//   - A consumer starts at the anchor, the last event that was delivered. A different message there
//     shows a restore. A missing anchor suggests a purge.
//   - mnc links each event to its collection's previous one, in the header Mnc-Previous. Links or
//     consecutive sequence numbers prove that a round is complete, and a broken link proves a loss.
//   - Without either proof, the stream's first sequence number and max_age must rule out that
//     anything after the position was removed. They are read after the pull.
//   - The collection's marker links to its last event, which settles a round without messages.
type reader struct {
	api              api
	stream, subject  string
	name             string // the collection as in subjects, or empty if the filter isn't one's
	followsMarker    bool   // whether the marker determines the filter
	needsHistory     bool
	isMarkerDenied   bool
	mayOmitDocuments bool // whether an update may lack its document although the document exists

	position     *position
	subscription *subscription
	returnedSeq  int64
	returnedAt   time.Time
	// These two keep the reader from opening a new consumer twice for the same reason.
	reopenedAt, awaitedEvent int64
}

// subscription is the state that belongs to one JetStream consumer.
type subscription struct {
	consumer      *consumer
	info          *streamInfo      // the latest answer about the stream
	quietInfo     *streamInfo      // the answer from before the last pull, if that was empty
	baseline      int64            // links to events up to here can't be checked for other filters
	lastEvents    map[string]int64 // the last sequence number for each filter of links
	anchorSubject string           // empty if it is unknown
	lacksAnchor   bool             // whether the anchor was missing, and that is still unexplained
	rounds        int
	// See checkBacklog.
	backlogCount   int
	backlogLastSeq int64
}

var streamName = regexp.MustCompile(`^[^\s.*>]+$`)

// newReader takes the filter from the marker of name if subject is empty and name is not.
func newReader(js jetstream.JetStream, stream, subject, name, start string, complete bool) (*reader, error) {
	if !streamName.MatchString(stream) {
		return nil, fmt.Errorf("%w: %q", jetstream.ErrInvalidStreamName, stream)
	}
	r := &reader{
		api: api{js}, stream: stream, subject: subject, name: name,
		followsMarker: subject == "" && name != "", needsHistory: complete && start == "",
		returnedAt: time.Now(), reopenedAt: -1,
	}
	tokens := strings.Split(subject, ".")
	if name == "" && len(tokens) == 3 && tokens[0] == stream && tokens[1] != "*" && tokens[2] == ">" {
		r.name = tokens[1]
	}
	if start != "" {
		var err error
		if r.position, err = parsePosition(start); err != nil {
			return nil, err
		}
		r.returnedSeq = r.position.seq
	}
	return r, nil
}

// next returns the next messages, or none if only the position has advanced.
func (r *reader) next(ctx context.Context) ([]delivery, error) {
	deliveries, err := retry(ctx, func() (deliveries []delivery, err error) {
		if r.subscription == nil {
			r.subscription, err = r.open(ctx)
		}
		for hasResult := false; err == nil && !hasResult; {
			deliveries, hasResult, err = r.round(ctx, r.subscription)
		}
		if err != nil {
			r.subscription = nil // a failed round may have consumed messages
		}
		return deliveries, err
	})
	if err != nil {
		return nil, err
	}
	r.returnedSeq, r.returnedAt = r.position.seq, time.Now()
	r.needsHistory = r.needsHistory && len(deliveries) == 0
	return deliveries, nil
}

func (r *reader) open(ctx context.Context) (*subscription, error) {
	info, err := r.streamInfo(ctx, "")
	if err != nil {
		return nil, err
	}
	if r.followsMarker && r.subject == "" {
		marker, err := r.marker(ctx)
		if err != nil {
			return nil, err
		}
		r.subject = cmp.Or(marker.filter, r.defaultFilter())
	}
	switch {
	case r.position != nil:
	case r.needsHistory:
		r.position = &position{createdS: info.Created.Unix(), stored: info.Created}
	default:
		r.position = &position{createdS: info.Created.Unix(), stored: info.Now, floor: info.State.LastSeq}
	}
	start := max(r.position.anchor, 1)
	if r.position.anchor == unknownAnchor {
		start = r.position.seq + 1
	}
	consumer, err := r.api.consumer(ctx, r.stream, jetstream.ConsumerConfig{
		FilterSubject:     r.subject,
		DeliverPolicy:     jetstream.DeliverByStartSequencePolicy,
		OptStartSeq:       uint64(start),
		InactiveThreshold: inactiveThreshold,
	})
	return &subscription{
		consumer: consumer, info: info, baseline: r.position.seq, lastEvents: map[string]int64{},
	}, err
}

// round pulls once and checks the result. hasResult is false if there is nothing to return.
func (r *reader) round(ctx context.Context, s *subscription) (_ []delivery, hasResult bool, _ error) {
	before, infoBefore := *r.position, s.info
	pulled, err := s.consumer.pull(ctx, min(pullWait, infoBefore.maxAge()/10))
	if err != nil {
		return nil, false, err
	}
	s.rounds++
	if s.rounds == 1 {
		s.lacksAnchor = before.anchor > 0 && (len(pulled) == 0 || pulled[0].seq != before.anchor)
	}
	if err := r.checkBacklog(ctx, pulled, s); err != nil {
		return nil, false, err
	}
	deliveries, isLinked, isGapless, err := r.trace(pulled, s)
	anchorSubject := s.anchorSubject
	for _, message := range pulled {
		if message.isEvent() {
			s.anchorSubject = message.Subject()
		}
	}
	isEmpty := len(deliveries) == 0
	if err != nil || (isEmpty && s.consumer.pending > 0) { // only the anchor has arrived
		return nil, false, err
	}

	if isEmpty || !(isLinked || (isGapless && !s.lacksAnchor)) {
		if s.info, err = r.streamInfo(ctx, anchorSubject); err != nil {
			return nil, false, err
		}
		s.lacksAnchor = s.lacksAnchor || (anchorSubject != "" && len(s.info.State.Subjects) == 0)
		isProven := !isEmpty && isGapless
		mayBePurged := !isProven && s.consumer.hasShrunk && !s.info.keepsHistoryPerSubject()
		if mayBePurged && r.reopenedAt != before.seq {
			r.reopenedAt = before.seq
			return nil, false, errUnavailable // a new consumer looks for the anchor
		}
		possibleLoss := ""
		if s.lacksAnchor && s.info.shouldHaveAnchor(before) {
			possibleLoss = "the last message that was read is gone, as after a purge or a restore"
		} else if !isProven {
			possibleLoss = s.info.removalAfter(before, s.rounds == 1)
		}
		if isEmpty {
			hasResult, err = r.quietRound(ctx, s, infoBefore, len(pulled) == 0, possibleLoss)
			return nil, hasResult, err
		}
		if possibleLoss != "" {
			return nil, false, r.lost(possibleLoss)
		}
	}
	s.lacksAnchor, s.quietInfo = false, nil
	*r.position = deliveries[len(deliveries)-1].position
	return deliveries, true, nil
}

// checkBacklog checks that every message arrives that was pending when the first one was sent.
// Links can't show this below the floor, where a gap may be older than the consumer.
func (r *reader) checkBacklog(ctx context.Context, pulled []*message, s *subscription) (err error) {
	if !strings.HasPrefix(r.subject, r.stream+".") || s.info.keepsHistoryPerSubject() {
		return nil // markers and the values in a bucket are replaced routinely
	}
	if s.backlogCount == 0 && len(pulled) > 0 {
		if s.info, err = r.streamInfo(ctx, ""); err != nil {
			return err
		}
		first := pulled[0].metadata
		s.backlogCount, s.backlogLastSeq = int(first.Sequence.Consumer+first.NumPending), s.info.State.LastSeq
	}
	isEarly := func(m *message) bool {
		return m.seq > s.backlogLastSeq && int(m.metadata.Sequence.Consumer) <= s.backlogCount
	}
	if slices.ContainsFunc(pulled, isEarly) || s.consumer.delivered+s.consumer.pending < s.backlogCount {
		return r.lost("pending messages were removed before they were read")
	}
	return nil
}

// trace follows the links and sequence numbers of a round, and drops what was delivered earlier.
// isLinked means that every message links to its predecessor, and isGapless that it either does so
// or directly follows it.
func (r *reader) trace(pulled []*message, s *subscription) (deliveries []delivery, isLinked, isGapless bool, _ error) {
	position := *r.position
	isLinked, isGapless = true, true
	for _, message := range pulled {
		seq, stored := message.seq, message.metadata.Timestamp
		isEvent := message.isEvent()
		if seq <= position.seq {
			if isAnchor := seq == position.anchor && stored.UnixNano() == position.anchorNs; isAnchor || !isEvent {
				continue
			}
			return nil, false, false, r.lost("the stream has reused sequence numbers, as it does after a restore")
		}
		followsLink := false
		if previous, filter, hasLink := r.linkOf(message); hasLink {
			last := max(s.lastEvents[filter], s.baseline)
			if filter == r.subject && position.anchor != unknownAnchor {
				last, followsLink = position.anchor, position.isLastDelivered(previous)
			}
			if previous > last && (previous > position.floor || s.consumer.hasShrunk) {
				return nil, false, false, r.lost(fmt.Sprintf("message %d was removed before it was read", previous))
			}
			s.lastEvents[filter] = seq
		} else if isEvent {
			s.baseline = seq // the event may belong to any collection
		}
		isLinked = isLinked && followsLink
		isGapless = isGapless && (followsLink || seq == position.seq+1)
		position.seq, position.stored = seq, stored
		if isEvent {
			position.anchor, position.anchorNs = seq, stored.UnixNano()
		}
		deliveries = append(deliveries, delivery{message, position})
	}
	return deliveries, isLinked, isGapless, nil
}

// quietRound finishes a round without new messages: it moves the position past the messages of
// other subjects, so that their expiry doesn't look like a loss. It says whether the new position
// is due to be returned.
func (r *reader) quietRound(ctx context.Context, s *subscription, infoBefore *streamInfo, isEmpty bool, possibleLoss string) (bool, error) {
	// One empty pull proves nothing: it may have expired while the server was searching.
	position, quietInfo := *r.position, s.quietInfo
	s.quietInfo = nil
	if isEmpty && infoBefore.areReplicasCurrent() {
		s.quietInfo = infoBefore
		if quietInfo != nil && quietInfo.State.LastSeq >= position.seq {
			position.seq, position.stored = quietInfo.State.LastSeq, quietInfo.Now
		}
	}
	hasAdvanced := position.seq != r.returnedSeq || infoBefore.Config.MaxAge > 0
	isDue := hasAdvanced && time.Since(r.returnedAt) >= min(quietInterval, infoBefore.maxAge()/5)
	if possibleLoss != "" || isDue || s.rounds == 1 {
		if err := r.checkMarker(ctx, position, possibleLoss); err != nil {
			return false, err
		}
	}
	if s.lacksAnchor {
		s.anchorSubject = ""
	}
	s.lacksAnchor, *r.position = false, position
	return isDue, nil
}

// checkMarker compares the collection's last event, which its marker names, with the last one delivered.
func (r *reader) checkMarker(ctx context.Context, position position, possibleLoss string) error {
	marker, err := r.marker(ctx)
	if err != nil {
		return err
	}
	isExplained := false
	switch previous := marker.previous; {
	case r.followsMarker && marker.filter != "" && marker.filter != r.subject:
		if position.anchor != 0 {
			return r.lost("NATS_SUBJECT has changed")
		}
		r.subject, r.position.seq = marker.filter, 0 // there was no marker when the reader started
		return errUnavailable
	case !marker.hasLink || marker.filter != r.subject:
	case previous > position.seq:
		// The event is either new or removed. A new consumer receives it in the first case.
		if possibleLoss != "" && previous != r.awaitedEvent {
			r.awaitedEvent = previous
			return errUnavailable
		}
	case position.anchor == unknownAnchor:
		isExplained = true
	case previous > max(position.anchor, position.floor):
		return r.lost(fmt.Sprintf("message %d was removed before it was read", previous))
	default:
		isExplained = position.isLastDelivered(previous)
	}
	if possibleLoss != "" && !isExplained {
		return r.lost(possibleLoss)
	}
	return nil
}

// marker is what a collection's marker tells consumers. It is the zero value if there is none.
type marker struct {
	filter   string
	previous int64 // the collection's last event
	hasLink  bool
}

func (r *reader) marker(ctx context.Context) (marker, error) {
	if r.name == "" || r.isMarkerDenied {
		return marker{}, nil
	}
	message, err := r.api.lastMessage(ctx, r.stream, r.stream+"_position."+r.name)
	if errors.Is(err, ErrPermissionDenied) && !r.followsMarker {
		r.isMarkerDenied, err = true, nil // users who were set up for version 1.0 may not read markers
	}
	var fields struct {
		Events   string
		Previous *int64
		Settings struct{ FullDocument string }
	}
	if message == nil || json.Unmarshal(message.Data(), &fields) != nil {
		return marker{}, err
	}
	r.mayOmitDocuments = slices.Contains([]string{"off", "whenAvailable"}, fields.Settings.FullDocument)
	found := marker{filter: fields.Events, hasLink: fields.Previous != nil}
	if found.filter == "" || strings.HasPrefix(found.filter, r.stream+"."+r.name+".") {
		found.filter = r.defaultFilter()
	}
	if found.hasLink {
		found.previous = resolveLink(*fields.Previous, message.seq)
	}
	return found, nil
}

func (r *reader) defaultFilter() string { return r.stream + "." + r.name + ".>" }

// linkOf returns a message's link, unless it refers to another stream or to events outside the filter.
func (r *reader) linkOf(message *message) (previous int64, filter string, hasLink bool) {
	number, filter, _ := strings.Cut(message.header("Mnc-Previous"), " ")
	link, err := strconv.ParseInt(number, 10, 64)
	rest, isOwn := strings.CutPrefix(message.Subject(), r.stream+".")
	if err != nil || !isOwn || message.header("Nats-Stream-Source") != "" {
		return 0, "", false
	}
	if filter == "" {
		name, _, _ := strings.Cut(rest, ".")
		filter = r.stream + "." + name + ".>"
	}
	return resolveLink(link, message.seq), filter, covers(cmp.Or(r.subject, ">"), filter)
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

// streamInfo asks for the stream's state, and checks that the position belongs to this stream.
// State.Subjects lists subject if that has any messages.
func (r *reader) streamInfo(ctx context.Context, subject string) (*streamInfo, error) {
	var info streamInfo
	err := r.api.request(ctx, "STREAM.INFO."+r.stream, map[string]string{"subjects_filter": subject}, &info)
	switch {
	case isNotFound(err) && r.position != nil:
		return nil, errUnavailable
	case isNotFound(err):
		return nil, jetstream.ErrStreamNotFound
	case err != nil:
		return nil, err
	case info.Cluster != nil && info.Cluster.Leader == "":
		return nil, errUnavailable
	case r.position == nil:
	case info.Created.Unix() != r.position.createdS:
		return nil, r.lost("the stream was deleted and created again")
	case info.State.LastSeq < r.position.seq:
		return nil, r.lost("the stream ends before the position, as it does after a restore")
	}
	return &info, nil
}

func (r *reader) lost(reason string) error {
	kind := ErrChangesLost
	if r.needsHistory {
		kind = ErrHistoryIncomplete
	}
	return fmt.Errorf("%w: stream %s, after message %d: %s", kind, r.stream, r.position.seq, reason)
}

type streamInfo struct {
	Config  jetstream.StreamConfig
	Cluster *jetstream.ClusterInfo
	Created time.Time
	Now     time.Time `json:"ts"`
	State   struct {
		FirstSeq int64 `json:"first_seq"`
		LastSeq  int64 `json:"last_seq"`
		Subjects map[string]int64
	}
}

// removalAfter returns why a limit or a purge may have removed messages after p, or "".
func (i *streamInfo) removalAfter(p position, isFirstRound bool) string {
	hasOtherLimits := i.Config.MaxAge > 0 || i.Config.MaxMsgs > 0 || i.Config.MaxBytes > 0
	// In a key-value bucket, every new value for the oldest key moves the first sequence number.
	checksFirst := isFirstRound || !i.keepsHistoryPerSubject() || hasOtherLimits
	lastSeen := p.seq
	if p.anchor == 0 {
		lastSeen = max(p.seq, p.floor)
	}
	if checksFirst && i.State.FirstSeq > lastSeen+1 {
		return fmt.Sprintf("the stream begins at message %d", i.State.FirstSeq)
	}
	// Markers never expire, so the first sequence number doesn't show that events have.
	if i.State.LastSeq > p.seq && i.Now.Sub(p.stored) >= i.maxAge() {
		return fmt.Sprintf("the position is older than the max_age of %s", i.Config.MaxAge)
	}
	return ""
}

func (i *streamInfo) shouldHaveAnchor(p position) bool {
	keepsEvents := i.Config.Retention == jetstream.LimitsPolicy && !i.keepsHistoryPerSubject()
	return keepsEvents && p.anchor >= i.State.FirstSeq && i.Now.Sub(time.Unix(0, p.anchorNs)) < i.maxAge()
}

func (i *streamInfo) maxAge() time.Duration { return cmp.Or(i.Config.MaxAge, math.MaxInt64) }

func (i *streamInfo) keepsHistoryPerSubject() bool { return i.Config.MaxMsgsPerSubject > 0 }

func (i *streamInfo) areReplicasCurrent() bool {
	isBehind := func(replica *jetstream.PeerInfo) bool { return !replica.Current }
	return i.Cluster == nil || !slices.ContainsFunc(i.Cluster.Replicas, isBehind)
}

// --- the JetStream API ----------------------------------------------------------------------------

// api sends plain requests. The package jetstream turns a missing permission into a timeout, and
// doesn't report whether a pull ended because the server had no more messages or a reply was lost.
type api struct{ js jetstream.JetStream }

// These are the server's error codes.
var (
	jetStreamDisabled = []jetstream.ErrorCode{10039, 10076}
	streamOffline     = []jetstream.ErrorCode{10118, 10194}
)

// retry calls attempt until NATS is available.
func retry[T any](ctx context.Context, attempt func() (T, error)) (T, error) {
	for {
		result, err := attempt()
		if !errors.Is(err, errUnavailable) {
			return result, err
		}
		select {
		case <-ctx.Done():
			return result, ctx.Err()
		case <-time.After(retryPause):
		}
	}
}

func isNotFound(err error) bool {
	var apiError *jetstream.APIError
	return errors.As(err, &apiError) && apiError.Code == 404
}

func (a api) subject(verb string) string {
	options := a.js.Options()
	if options.Domain != "" {
		return "$JS." + options.Domain + ".API." + verb
	}
	return strings.TrimSuffix(cmp.Or(options.APIPrefix, jetstream.DefaultAPIPrefix), ".") + "." + verb
}

// exchange sends a request, and passes each reply to receive until that returns true or an error.
func (a api) exchange(ctx context.Context, verb string, body any, receive func(*nats.Msg) (bool, error)) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	data, err := json.Marshal(body)
	if err != nil {
		return err
	}
	conn := a.js.Conn()
	subject, inbox := a.subject(verb), conn.NewInbox()
	earlierError, reconnects := conn.LastError(), conn.Stats().Reconnects
	replies := make(chan *nats.Msg, pullMessages+1)
	subscription, err := conn.ChanSubscribe(inbox, replies)
	if err != nil {
		return err
	}
	defer subscription.Unsubscribe()
	if err := conn.PublishRequest(subject, inbox, data); errors.Is(err, nats.ErrReconnectBufExceeded) {
		return errUnavailable
	} else if err != nil {
		return err
	}
	// The connection's callbacks belong to the application, so its state is polled.
	poll := time.NewTicker(20 * time.Millisecond)
	defer poll.Stop()
	for repliedAt := time.Now(); ; {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case reply := <-replies:
			if reply.Reply == "" && reply.Header.Get("Status") == "503" {
				return errUnavailable
			}
			if isDone, err := receive(reply); isDone || err != nil {
				return err
			}
			repliedAt = time.Now()
		case <-poll.C:
			if err := conn.LastError(); isDenialOf(err, subject, inbox) && err != earlierError {
				return fmt.Errorf("%w: %w", ErrPermissionDenied, err)
			}
			if conn.IsClosed() {
				return nats.ErrConnectionClosed
			}
			if conn.Stats().Reconnects != reconnects || time.Since(repliedAt) > silenceLimit {
				return errUnavailable
			}
		}
	}
}

func isDenialOf(err error, subjects ...string) bool {
	return errors.Is(err, nats.ErrPermissionViolation) && slices.ContainsFunc(subjects, func(subject string) bool {
		return strings.Contains(err.Error(), strconv.Quote(subject))
	})
}

// request decodes the answer into result. An error of the server is a *jetstream.APIError.
func (a api) request(ctx context.Context, verb string, body, result any) error {
	return a.exchange(ctx, verb, body, func(reply *nats.Msg) (bool, error) {
		var answer struct{ Error *jetstream.APIError }
		if err := json.Unmarshal(reply.Data, &answer); err != nil {
			return true, err
		}
		if answer.Error == nil {
			return true, json.Unmarshal(reply.Data, result)
		}
		code := answer.Error.ErrorCode
		isTransient := answer.Error.Code == 503 && !slices.Contains(jetStreamDisabled, code)
		if isTransient || slices.Contains(streamOffline, code) {
			return true, errUnavailable
		}
		return true, answer.Error
	})
}

func (a api) consumer(ctx context.Context, stream string, config jetstream.ConsumerConfig) (*consumer, error) {
	config.Name, config.AckPolicy, config.MemoryStorage = rand.Text(), jetstream.AckNonePolicy, true
	verb := "CONSUMER.CREATE." + stream + "." + config.Name
	if config.FilterSubject != "" {
		verb += "." + config.FilterSubject
	}
	var info jetstream.ConsumerInfo
	request := map[string]any{"stream_name": stream, "config": config}
	err := a.request(ctx, verb, request, &info)
	// Abandoned consumers count towards the limit until the server deletes them.
	giveUpAt := time.Now().Add(inactiveThreshold + silenceLimit)
	for errors.Is(err, jetstream.ErrMaximumConsumersLimit.APIError()) && time.Now().Before(giveUpAt) {
		time.Sleep(retryPause)
		err = a.request(ctx, verb, request, &info)
	}
	if isNotFound(err) {
		return nil, errUnavailable // the stream was just deleted
	}
	return &consumer{
		api:          a,
		verb:         "CONSUMER.MSG.NEXT." + stream + "." + config.Name,
		maxBatch:     min(pullMessages, cmp.Or(info.Config.MaxRequestBatch, pullMessages)),
		pending:      int(info.NumPending),
		mostExpected: int(info.NumPending),
	}, err
}

// lastMessage returns the last message of a subject, or nil. MSG.GET would be simpler, but its
// permission can't be limited to a subject.
func (a api) lastMessage(ctx context.Context, stream, subject string) (*message, error) {
	consumer, err := a.consumer(ctx, stream, jetstream.ConsumerConfig{
		FilterSubject:     subject,
		DeliverPolicy:     jetstream.DeliverLastPolicy,
		InactiveThreshold: oneOffInactiveThreshold,
	})
	if err != nil || consumer.pending == 0 {
		return nil, err
	}
	messages, err := consumer.pull(ctx, pullWait)
	if len(messages) == 0 {
		return nil, cmp.Or(err, errUnavailable) // it was removed while it was being read
	}
	return messages[len(messages)-1], nil
}

// object returns jetstream.ErrObjectNotFound if the object or one of its chunks is missing.
func (a api) object(ctx context.Context, bucket, name string) ([]byte, error) {
	payload, err := a.pullObject(ctx, bucket, name)
	if !errors.Is(err, ErrPermissionDenied) {
		return payload, err
	}
	// Users who were set up for version 1.0 may only have the permissions for the library's way.
	// The library reports a denial as a timeout.
	openCtx, cancel := context.WithTimeout(ctx, a.js.Options().DefaultTimeout)
	defer cancel()
	if store, storeErr := a.js.ObjectStore(openCtx, bucket); storeErr == nil {
		ctx, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		if payload, getErr := store.GetBytes(ctx, name); getErr == nil {
			return payload, nil
		}
	}
	return nil, err
}

func (a api) pullObject(ctx context.Context, bucket, name string) ([]byte, error) {
	stream := "OBJ_" + bucket
	metaSubject := "$O." + bucket + ".M." + base64.URLEncoding.EncodeToString([]byte(name))
	var answer struct{ Message struct{ Data []byte } }
	err := a.request(ctx, "STREAM.MSG.GET."+stream, map[string]string{"last_by_subj": metaSubject}, &answer)
	if err != nil && !isNotFound(err) {
		return nil, err
	}
	var meta jetstream.ObjectInfo
	if json.Unmarshal(answer.Message.Data, &meta) != nil || meta.Deleted {
		return nil, jetstream.ErrObjectNotFound
	}
	consumer, err := a.consumer(ctx, stream, jetstream.ConsumerConfig{
		FilterSubject:     "$O." + bucket + ".C." + meta.NUID,
		InactiveThreshold: oneOffInactiveThreshold,
	})
	var payload []byte
	for err == nil && consumer.pending > 0 {
		var chunks []*message
		chunks, err = consumer.pull(ctx, pullWait)
		for _, chunk := range chunks {
			payload = append(payload, chunk.Data()...)
		}
	}
	switch {
	case err != nil:
		return nil, err
	case consumer.hasShrunk:
		return nil, errUnavailable // a pull has ended early
	case consumer.delivered < int(meta.Chunks):
		return nil, jetstream.ErrObjectNotFound
	}
	return payload, nil
}

// consumer is an ephemeral pull consumer without acknowledgements. Discard it after any error.
type consumer struct {
	api                              api
	verb                             string
	maxBatch                         int
	delivered, pending, mostExpected int
	hasShrunk                        bool // whether pending messages have disappeared undelivered
}

// pull returns the pending messages, or waits for one.
func (c *consumer) pull(ctx context.Context, wait time.Duration) ([]*message, error) {
	hadPending := c.pending > 0
	messages, err := c.pullOnce(ctx, wait)
	// A pull can expire while the server is still searching for a pending message.
	if err == nil && hadPending && len(messages) == 0 {
		messages, err = c.pullOnce(ctx, wait)
	}
	if err == nil && len(messages) == 0 {
		c.notePending(0)
	}
	return messages, err
}

func (c *consumer) pullOnce(ctx context.Context, wait time.Duration) ([]*message, error) {
	batch := max(1, min(c.pending, c.maxBatch))
	maxBytes := max(pullBytes, 2*c.api.js.Conn().MaxPayload())
	request := map[string]any{"batch": batch, "max_bytes": maxBytes, "expires": wait}
	var messages []*message
	err := c.api.exchange(ctx, c.verb, request, func(reply *nats.Msg) (bool, error) {
		if reply.Reply == "" {
			// The server has ended the pull, and says how many messages it didn't send.
			unsent, err := strconv.Atoi(reply.Header.Get("Nats-Pending-Messages"))
			if err != nil || unsent+len(messages) != batch {
				return true, errUnavailable
			}
			return true, nil
		}
		metadata, err := reply.Metadata()
		if c.delivered++; err != nil || int(metadata.Sequence.Consumer) != c.delivered {
			return true, errUnavailable // a message was lost in transit
		}
		c.notePending(int(metadata.NumPending))
		messages = append(messages, &message{reply, metadata, int64(metadata.Sequence.Stream)})
		return len(messages) == batch, nil
	})
	if err != nil {
		return nil, err
	}
	return messages, nil
}

func (c *consumer) notePending(pending int) {
	c.pending = pending
	c.hasShrunk = c.hasShrunk || c.delivered+pending < c.mostExpected
	c.mostExpected = max(c.mostExpected, c.delivered+pending)
}

// message is a jetstream.Msg. Acknowledging it has no effect: the position takes that role.
type message struct {
	reply    *nats.Msg
	metadata *nats.MsgMetadata
	seq      int64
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

// isEvent says whether the message can be the anchor: markers replace each other, and delete markers expire.
func (m *message) isEvent() bool {
	return m.header("Nats-Rollup") == "" && m.header("Nats-TTL") == ""
}

func (m *message) header(name string) string        { return m.reply.Header.Get(name) }
func (m *message) Data() []byte                     { return m.reply.Data }
func (m *message) Headers() nats.Header             { return m.reply.Header }
func (m *message) Subject() string                  { return m.reply.Subject }
func (m *message) Reply() string                    { return m.reply.Reply }
func (m *message) Ack() error                       { return nil }
func (m *message) DoubleAck(context.Context) error  { return nil }
func (m *message) Nak() error                       { return nil }
func (m *message) NakWithDelay(time.Duration) error { return nil }
func (m *message) InProgress() error                { return nil }
func (m *message) Term() error                      { return nil }
func (m *message) TermWithReason(string) error      { return nil }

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

func bounded(token string) string {
	if len(token) > 200 {
		return fmt.Sprintf("h:%x", sha256.Sum256([]byte(token)))
	}
	return token
}
