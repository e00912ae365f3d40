// Workers, which share a collection's changes among the replicas of a service.
//
// Each partition has a durable consumer with MaxAckPending 1, from which every replica pulls. So
// JetStream keeps the order, shares the work and times the retries. The first consumer has the
// worker's name, and its configuration fixes the start and the partitions for all replicas.
//
// An event of the whole collection, such as a drop, reaches every partition's consumer, and is a
// barrier: partition 0 handles it once all others have received it, and they wait for that.
//
// This is a port of the Python client's workers.

package mnc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"runtime/debug"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	ack, nak, inProgress = "+ACK", "-NAK", "+WPI"

	maxDoublings = 6
	// A consumer counts as deleted once it is missing so often in a row: a restart can hide it.
	maxAbsences = 8
)

var workerName = regexp.MustCompile(`^[\w-]{1,200}$`)

// Worker handles each change of a collection at least once, on one of the replicas that use its Name.
// FromNow, StartSequence and AckWait only apply when the Name is first used.
type Worker struct {
	JetStream jetstream.JetStream
	Stream    string
	// Collection is named as in MONGO_WATCH_COLLECTIONS: users, or crm.users.
	Collection string
	// Name names the durable consumers.
	Name string
	// FromNow skips the changes that the stream already has.
	FromNow bool
	// StartSequence skips the changes before this stream sequence number.
	StartSequence uint64
	// RetryDelay is the first backoff, by default a second. It doubles up to six times.
	RetryDelay time.Duration
	// After MaxAttempts, Run returns the handler's error, and the change stays. 0 is unlimited.
	MaxAttempts int
	// OnGiveUp is called after MaxAttempts instead. If it returns nil, the change is skipped.
	OnGiveUp func(context.Context, Change, error) error
	// AcceptUnreadable passes Unreadable changes to the handler, instead of counting them as failures.
	AcceptUnreadable bool
	// AckWait says when a crashed replica's change comes again, by default after 30 seconds.
	AckWait time.Duration
}

// Run calls handler for each change: in order for each document, and concurrently for partitions.
// A change is acknowledged when handler returns nil, and retried with backoff after an error or a panic.
//
// Once ctx is done, the running handlers finish and are acknowledged, and Run returns nil; their
// context isn't cancelled. The error may be ErrChangesLost or ErrPermissionDenied, or report a name
// that is taken or a missing stream. Run waits while NATS is unavailable.
func (w Worker) Run(ctx context.Context, handler func(context.Context, Change) error) error {
	w.RetryDelay, w.AckWait = cmp.Or(w.RetryDelay, time.Second), cmp.Or(w.AckWait, 30*time.Second)
	switch {
	case !streamName.MatchString(w.Stream):
		return fmt.Errorf("%w: %q", jetstream.ErrInvalidStreamName, w.Stream)
	case w.JetStream == nil || w.Collection == "" || handler == nil:
		return errors.New("a worker needs JetStream, a collection and a handler")
	case !workerName.MatchString(w.Name):
		return fmt.Errorf("%q is not a worker's name: use letters, digits, - and _", w.Name)
	case w.FromNow && w.StartSequence != 0:
		return errors.New("FromNow and StartSequence exclude each other")
	case w.OnGiveUp != nil && w.MaxAttempts == 0:
		return errors.New("OnGiveUp needs MaxAttempts")
	case w.AckWait < time.Second || w.RetryDelay < 0 || w.MaxAttempts < 0:
		return errors.New("AckWait must be at least a second, and no number negative")
	}
	g := &group{api: &api{js: w.JetStream, stream: w.Stream}, collection: w.Collection, name: w.Name, ackWait: w.AckWait}
	if !w.FromNow {
		g.startSeq = max(w.StartSequence, 1)
	}
	r := &replica{Worker: w, group: g, handler: handler}
	r.running, r.stop = context.WithCancel(ctx)
	defer r.stop()
	return r.run()
}

// workLost omits the text of ErrChangesLost, whose remedy is for followers.
func workLost(problem string) error {
	return fmt.Errorf("%s: see docs/workers.md#lost-changes%.0w", problem, ErrChangesLost)
}

// group stands for the durable consumers that a worker's replicas share. After join, only
// publication and state change.
type group struct {
	api              *api
	collection, name string
	startSeq         uint64 // 0 for a start from now, until the stream has answered
	ackWait          time.Duration
	// An unpartitioned worker has one partition, whose pattern is the collection's filter.
	partitions  partitions
	publication atomic.Pointer[publication]
	state       atomic.Pointer[streamState]
}

var errUnpublished = errors.New("the collection has neither a marker nor an event")

func (g *group) consumer(number int) string {
	if number == 0 {
		return g.name
	}
	return g.name + "-" + strconv.Itoa(number)
}

func (g *group) info(ctx context.Context, a *api, number int) (info jetstream.ConsumerInfo, err error) {
	err = a.request(ctx, "CONSUMER.INFO."+a.stream+"."+g.consumer(number), "", &info)
	return info, err
}

// join waits for the collection, and creates the consumers that don't exist.
func (g *group) join(ctx context.Context) error {
	err := persist(ctx, g.api, g.tryJoin)
	if err == errUnpublished {
		warnOfUnpublished(g.api.stream, g.collection)
	}
	for err == errUnpublished {
		if err = sleep(ctx, time.Second); err == nil {
			err = persist(ctx, g.api, g.tryJoin)
		}
	}
	if known := g.publication.Load(); err == nil && g.partitions.count == 1 && known != nil && known.partitions.count > 0 {
		slog.Warn("mnc: the worker " + g.name + " handles one change at a time, because it started before the " +
			"present partitions: see docs/workers.md#change-the-partitions")
	}
	return err
}

// watch returns ErrChangesLost once the consumers no longer match the collection's subjects.
func (g *group) watch(ctx context.Context) (err error) {
	for err == nil && sleep(ctx, quietInterval) == nil {
		err = persist(ctx, g.api, func(ctx context.Context) error {
			if _, err := g.describe(ctx); err != nil {
				return err
			}
			return g.checkSubjects(ctx)
		})
	}
	return err
}

func (g *group) describe(ctx context.Context) (*streamState, error) {
	state, err := g.api.streamState(ctx, "")
	if err != nil {
		return nil, err
	}
	g.api.isStreamKnown = true
	g.state.Store(state)
	if g.startSeq == 0 {
		g.startSeq = uint64(state.State.LastSeq) + 1
	}
	if !state.keepsReadMessages() { // reading the marker would remove it
		return state, nil
	}
	found, err := g.api.findPublication(ctx, toName(g.collection))
	if err == nil {
		g.publication.Store(found)
	}
	return state, err
}

func (g *group) tryJoin(ctx context.Context) error {
	state, err := g.describe(ctx)
	if err != nil {
		return err
	}
	first, err := g.info(ctx, g.api, 0)
	if hasCode(err, jetstream.JSErrCodeConsumerNotFound) {
		if g.startSeq > uint64(state.State.LastSeq)+1 {
			return fmt.Errorf("the start is beyond the stream's last sequence %d", state.State.LastSeq)
		}
		if g.partitions, err = g.choosePartitions(ctx, state); err == nil {
			first, err = g.create(ctx, 0)
		}
	}
	if err != nil {
		return err
	}
	count, _ := strconv.Atoi(first.Config.Metadata["mnc.count"]) // ensure rejects a foreign consumer
	g.partitions = partitions{first.Config.Metadata["mnc.filter"], max(count, 1)}
	g.startSeq, g.ackWait = max(first.Config.OptStartSeq, 1), first.Config.AckWait
	for number := range g.partitions.count {
		if err := g.ensure(ctx, number); err != nil {
			return err
		}
	}
	if first.Config.InactiveThreshold > 0 {
		slog.Warn("mnc: NATS deletes the progress of the worker " + g.name + " while no replica runs: remove " +
			"inactive_threshold from its consumers and from the stream's consumer_limits")
	}
	return g.checkSubjects(ctx)
}

// ensure creates a consumer, or checks the existing one.
func (g *group) ensure(ctx context.Context, number int) error {
	info, err := g.info(ctx, g.api, number)
	if hasCode(err, jetstream.JSErrCodeConsumerNotFound) {
		info, err = g.create(ctx, number)
	}
	isOurs := info.Config.MaxAckPending == 1 && info.Config.MaxDeliver <= 0
	for key, value := range g.metadata() {
		isOurs = isOurs && info.Config.Metadata[key] == value
	}
	if err != nil || isOurs {
		return err
	}
	return fmt.Errorf("the consumer %s exists for another collection or with other settings: "+
		"give the worker another name, or delete that consumer", g.consumer(number))
}

// choosePartitions returns the partitions for new consumers, or errUnpublished.
func (g *group) choosePartitions(ctx context.Context, state *streamState) (partitions, error) {
	known := g.publication.Load()
	if known == nil {
		subject := g.api.stream + "." + toName(g.collection) + ".>"
		if state.keepsReadMessages() {
			if events, err := g.sample(ctx, subject, 1); len(events) == 0 {
				return partitions{}, cmp.Or(err, errUnpublished)
			}
		}
		return partitions{subject, 1}, nil
	}
	if known.partitions.count > 0 {
		if events, err := g.sample(ctx, known.subject, g.startSeq); err != nil || known.partitions.fit(events...) {
			return known.partitions, err
		}
	}
	return partitions{known.subject, 1}, nil
}

// sample returns the headers of the first events from seq on.
func (g *group) sample(ctx context.Context, subject string, seq uint64) ([]*message, error) {
	state, err := g.api.streamState(ctx, "")
	if err != nil {
		return nil, err
	}
	consumer, err := g.api.createConsumer(ctx, subject, state.Cluster.Leader, jetstream.ConsumerConfig{
		DeliverPolicy: jetstream.DeliverByStartSequencePolicy, OptStartSeq: seq, HeadersOnly: true,
	})
	if err != nil {
		return nil, err
	}
	defer g.api.release(consumer)
	if consumer.pending == 0 {
		return nil, nil
	}
	return consumer.pull(ctx, pullWait, pullMessages)
}

func (g *group) checkSubjects(ctx context.Context) error {
	var isSame bool
	switch known := g.publication.Load(); {
	case known == nil:
		return nil
	case g.partitions.count == 1:
		isSame = known.subject == g.partitions.pattern
	case known.partitions.count > 0:
		isSame = known.partitions == g.partitions
	default: // the partitions were removed, or mnc was rolled back and doesn't name them
		events, err := g.sample(ctx, known.subject, max(uint64(known.link.previous), g.startSeq))
		if err != nil {
			return err
		}
		isSame = g.partitions.fit(events...)
	}
	if !isSame {
		return g.subjectsChanged()
	}
	return nil
}

func (g *group) subjectsChanged() error {
	return workLost("NATS_SUBJECT has changed, so the worker " + g.name + " misses changes")
}

func (g *group) metadata() map[string]string {
	return map[string]string{
		"mnc.worker": g.name, "mnc.collection": g.collection,
		"mnc.filter": g.partitions.pattern, "mnc.count": strconv.Itoa(g.partitions.count),
	}
}

func (g *group) create(ctx context.Context, number int) (info jetstream.ConsumerInfo, err error) {
	verb := "CONSUMER.CREATE." + g.api.stream + "." + g.consumer(number)
	config := jetstream.ConsumerConfig{
		Durable: g.consumer(number), AckPolicy: jetstream.AckExplicitPolicy, AckWait: g.ackWait,
		MaxAckPending: 1, Metadata: g.metadata(),
	}
	if g.startSeq != 1 {
		config.DeliverPolicy, config.OptStartSeq = jetstream.DeliverByStartSequencePolicy, g.startSeq
	}
	if g.partitions.count == 1 {
		config.FilterSubject = g.partitions.pattern
		verb += "." + g.partitions.pattern
	} else {
		config.FilterSubjects = []string{g.partitions.filter(number), g.partitions.drops()}
	}
	err = g.api.request(ctx, verb, map[string]any{"stream_name": g.api.stream, "config": config, "action": "create"}, &info)
	if hasCode(err, jetstream.JSErrCodeConsumerExists) {
		err = unavailable("another replica has created the consumer")
	}
	return info, err
}

// replica is one call of Run. The first error stops all of its partitions gracefully.
type replica struct {
	Worker
	group   *group
	handler func(context.Context, Change) error
	running context.Context // done once the shutdown has begun
	stop    context.CancelFunc
	failed  sync.Once
	err     error
}

func (r *replica) run() error {
	if r.guard(r.group.join(r.running)); r.isStopping() {
		return r.err
	}
	var jobs sync.WaitGroup
	for number := range r.group.partitions.count {
		p := &partition{replica: r, number: number, api: &api{js: r.JetStream, stream: r.Stream, isStreamKnown: true}}
		// A shutdown still has to acknowledge.
		jobs.Go(func() { r.guard(p.run(context.WithoutCancel(r.running))) })
	}
	r.guard(r.group.watch(r.running))
	jobs.Wait()
	return r.err
}

func (r *replica) isStopping() bool { return r.running.Err() != nil }

func (r *replica) guard(err error) {
	if err != nil && err != r.running.Err() {
		r.fail(err)
	}
}

func (r *replica) fail(err error) {
	r.failed.Do(func() { r.err = err })
	r.stop()
}

// handle makes one attempt, and returns the answer for JetStream.
func (r *replica) handle(ctx context.Context, m *message) (string, error) {
	change, err := decodeMessage(r.running, r.JetStream, m)
	if err != nil && r.isStopping() {
		return nak, nil
	} else if err != nil {
		return "", err
	}
	if known := r.group.publication.Load(); change.Action == None && change.Key != "" && known != nil && known.omitsDocuments {
		change.Action, change.Err = Unreadable, noDocument(m)
	}
	if change.Err != nil && !r.AcceptUnreadable {
		err = fmt.Errorf("%w; AcceptUnreadable would pass it to the handler", change.Err)
	} else if err = recovering(func() error { return r.handler(ctx, change) }); err == nil {
		return ack, nil
	}
	slog.Warn(fmt.Sprintf("mnc: attempt %d of the worker %s at message %d failed: %v", change.Attempt, r.Name, m.seq, err))
	if r.MaxAttempts > 0 && change.Attempt >= r.MaxAttempts {
		if r.OnGiveUp != nil {
			err = recovering(func() error { return r.OnGiveUp(ctx, change, err) })
		}
		if err == nil {
			return ack, nil
		}
		r.fail(err)
	}
	delay := r.RetryDelay << min(change.Attempt-1, maxDoublings)
	// JetStream counts an expired message as acknowledged, so nobody else would notice.
	if time.Since(m.stored())+delay+time.Second >= r.group.state.Load().maxAge() {
		r.fail(workLost(fmt.Sprintf("message %d expires before its next attempt", m.seq)))
	}
	return fmt.Sprintf(`%s {"delay":%d}`, nak, delay), nil
}

// recovering turns a panic into an error, so that one change can't crash every replica in turn.
func recovering(call func() error) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v\n%s", cause, debug.Stack())
		}
	}()
	return call()
}

// partition pulls, handles and answers one message after the other. An outage repeats only one step.
type partition struct {
	*replica
	api        *api
	number     int
	held       *message
	answer     string // to the held message; empty until that has been handled
	answeredAt time.Time
	// Until then, JetStream certainly hasn't given the held message to another replica.
	ownedUntil time.Time
	finished   [2]int64 // the sequence number and timestamp of the last message that needs no other attempt
	absences   int
}

func (p *partition) run(ctx context.Context) error {
	return persist(ctx, p.api, func(ctx context.Context) (err error) {
		p.ownedUntil = time.Time{}
		if !p.isDone() {
			err = p.checkConsumer(ctx)
		}
		for err == nil && !p.isDone() {
			if err = p.step(ctx); err == nil {
				p.api.failures, p.api.silences = 0, 0
			}
		}
		return err
	})
}

func (p *partition) isDone() bool {
	return p.isStopping() && (p.answer == "" || time.Since(p.answeredAt) > p.group.ackWait)
}

func (p *partition) checkConsumer(ctx context.Context) error {
	if p.JetStream.Conn().IsReconnecting() {
		return errDisconnected
	}
	_, err := p.group.info(ctx, p.api, p.number)
	if err == nil {
		p.absences = 0
	} else if hasCode(err, jetstream.JSErrCodeConsumerNotFound) {
		if p.absences++; p.absences >= maxAbsences {
			return workLost("the consumer " + p.group.consumer(p.number) + " or its stream was deleted")
		}
	}
	return err
}

func (p *partition) step(ctx context.Context) (err error) {
	if p.held == nil {
		if p.held, err = p.pull(ctx); p.held == nil {
			return err
		}
	}
	if p.answer == "" {
		identity := [2]int64{p.held.seq, p.held.stored().UnixNano()}
		if identity == p.finished {
			p.answer = ack
		} else if p.answer, err = p.process(ctx); err != nil {
			return err
		}
		if p.answeredAt = time.Now(); p.answer == ack {
			p.finished = identity
		}
	}
	if err = p.sendAnswer(ctx); err == nil {
		p.held, p.answer = nil, ""
	}
	return err
}

// pull waits a second for a message. A shutdown awaits the pull, so that none is stranded.
func (p *partition) pull(ctx context.Context) (m *message, err error) {
	verb := "CONSUMER.MSG.NEXT." + p.Stream + "." + p.group.consumer(p.number)
	p.ownedUntil = time.Now().Add(p.group.ackWait / 2)
	err = p.api.exchange(ctx, verb, map[string]any{"batch": 1, "expires": pullWait}, 0, func(reply *nats.Msg) (bool, error) {
		if metadata, err := reply.Metadata(); err == nil {
			m = &message{reply, metadata, int64(metadata.Sequence.Stream)}
		} else if reply.Header.Get("Status") != "408" {
			return true, unavailable(reply.Header.Get("Description"))
		}
		return true, nil
	})
	return m, err
}

func (p *partition) process(ctx context.Context) (string, error) {
	defer p.reportProgress()()
	switch own := p.group.partitions; {
	case p.held.header("Nats-Marker-Reason") != "":
		return ack, nil
	case !own.fit(p.held):
		return "", p.group.subjectsChanged()
	case own.count > 1 && covers(own.drops(), p.held.Subject()):
		switch hasPassed, err := p.passBarrier(ctx); {
		case err != nil:
			return "", err
		case !hasPassed:
			return nak, nil
		case p.number > 0:
			return ack, nil
		}
	}
	return p.handle(ctx, p.held)
}

// reportProgress keeps the held message until stop returns. After a NAK, a report would replace the delay.
func (p *partition) reportProgress() (stop func()) {
	done, subject := make(chan struct{}), p.held.Reply()
	go func() {
		for {
			select {
			case <-done:
				return
			case <-time.After(p.group.ackWait / 5):
				_ = p.JetStream.Conn().Publish(subject, []byte(inProgress)) // the next request reports a failure
			}
		}
	}()
	return func() { done <- struct{}{} }
}

// passBarrier waits for the other partitions. It returns false at a shutdown, or if the message is gone.
func (p *partition) passBarrier(ctx context.Context) (bool, error) {
	other, end := 0, 1
	if p.number == 0 {
		other, end = 1, p.group.partitions.count
	}
	for pause := 20 * time.Millisecond; other < end; {
		info, err := p.group.info(ctx, p.api, other)
		if err != nil {
			return false, err
		}
		seq, isBusy := int64(info.Delivered.Stream), other == 0 && info.NumAckPending > 0
		if seq > p.held.seq || (seq == p.held.seq && !isBusy) {
			other++
			continue
		}
		if isOwn, err := p.owns(ctx); !isOwn || p.isStopping() {
			return false, err
		}
		pause = min(2*pause, time.Second)
		time.Sleep(pause)
	}
	return p.owns(ctx)
}

// owns says whether the held message is still pending, and wasn't delivered again.
func (p *partition) owns(ctx context.Context) (bool, error) {
	info, err := p.group.info(ctx, p.api, p.number)
	return err == nil && info.Delivered.Consumer == p.held.metadata.Sequence.Consumer && info.NumAckPending > 0, err
}

// sendAnswer omits a late acknowledgement, which would release the next change while another replica
// repeats this one.
func (p *partition) sendAnswer(ctx context.Context) error {
	if p.JetStream.Conn().IsReconnecting() { // the connection would buffer it
		return errDisconnected
	}
	if time.Now().After(p.ownedUntil) {
		if isOwn, err := p.owns(ctx); !isOwn {
			if err == nil && p.answer == ack {
				slog.Warn(fmt.Sprintf("mnc: message %d of the worker %s may be handled twice: NATS was unreachable, "+
					"or the process stalled for longer than the consumer's ack_wait", p.held.seq, p.Name))
			}
			return err
		}
	}
	return p.api.send(ctx, p.held.Reply(), p.answer, 0, func(*nats.Msg) (bool, error) { return true, nil })
}
