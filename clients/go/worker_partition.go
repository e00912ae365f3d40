// Fills one partition's window from its consumer, keeps the lease, and acknowledges.
//
// One goroutine pulls and reads the consumer's state in turn, so that no delivery is in flight while
// the two are compared. A second goroutine sends the acknowledgements.

package mnc

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	ack, nak, inProgress = "+ACK", "-NAK", "+WPI"

	maxWindowBytes = 64 << 20
	// A consumer counts as deleted once it is missing so often in a row: a restart can hide it.
	maxAbsences = 8
	// Time for a late delivery, or for another replica that is between two pulls.
	secondLook      = 100 * time.Millisecond
	farewellTimeout = 8 * time.Second
)

// partition is one replica's side of one consumer.
type partition struct {
	*replica
	consumer                *durable
	renewInterval, pullWait time.Duration
	pullAlarm, ackAlarm     alarm

	window                        *window
	attempts                      *attempts
	progress                      *progress
	state                         *consumerState
	pin                           string
	pulledAt, renewedAt, syncedAt time.Time
	isCutOff                      bool
	absences                      int
	returnedSeq                   int64 // the oldest of the messages that were last returned to JetStream
	// Started changes whose lease has ended, so that a direct redelivery isn't repeated.
	disowned map[int64]*entry
}

func newPartition(r *replica, number int, state *consumerState, progress *progress) *partition {
	renewInterval := r.group.ackWait / 5
	p := &partition{
		replica: r, consumer: r.group.consumers[number], state: state, progress: progress,
		renewInterval: renewInterval, pullWait: min(pullWait, renewInterval), pullAlarm: newAlarm(), ackAlarm: newAlarm(),
		window: newWindow(r.group.ackWait, r.options.Concurrency > 1),
	}
	p.attempts = newAttempts(r, number, p.window, p.wake)
	return p
}

// wake needs no lock.
func (p *partition) wake() {
	p.pullAlarm.ring()
	p.ackAlarm.ring()
	p.scheduleAlarm.ring()
}

// run returns after the replica has stopped, and this partition's changes are settled.
func (p *partition) run() {
	ctx, cancel := context.WithCancel(p.lasting)
	var acknowledging sync.WaitGroup
	acknowledging.Go(func() {
		// It outlasts the last pull, which may still bring a message.
		p.locked(func() { p.guard(p.repeat(ctx, p.acknowledge, func() bool { return ctx.Err() != nil })) })
	})
	err := p.repeat(ctx, p.step, p.isFinished)
	p.window.mode = windowDraining
	p.guard(err)
	cancel()
	p.unlocked(acknowledging.Wait)
	if err == nil {
		p.unlocked(p.leaveNote)
	}
}

type stepFunc func(context.Context, *inbox) error

// repeat takes steps, through outages, until isDone.
func (p *partition) repeat(ctx context.Context, step stepFunc, isDone func() bool) error {
	for a := p.group.newAPI(); !isDone(); {
		err := p.repeatUntilError(ctx, a, step, isDone)
		if err == nil || isDone() {
			return nil
		}
		p.window.isInterrupted, p.isCutOff = true, p.isCutOff || a.isCutOff()
		p.pullAlarm.ring()
		p.updatePhase()
		pause := ctx
		if !p.isStopping() {
			pause = p.running
		}
		if p.unlocked(func() { err = a.backOff(pause, err) }); err != nil && err != pause.Err() {
			return err
		}
	}
	return nil
}

func (p *partition) repeatUntilError(ctx context.Context, a *api, step stepFunc, isDone func() bool) (err error) {
	var in *inbox
	if p.unlocked(func() { in, err = openInbox(a, p.receiveAll) }); err != nil {
		return err
	}
	defer p.unlocked(in.close)
	for !isDone() {
		if err := step(ctx, in); err != nil {
			return err
		}
	}
	return nil
}

func (p *partition) isFinished() bool {
	if !p.isStopping() || len(p.attempts.active) > 0 {
		return false
	}
	return p.window.isEmpty() || min(time.Since(p.attempts.endedAt), time.Since(p.pulledAt)) > p.group.ackWait
}

func (p *partition) step(ctx context.Context, in *inbox) error {
	defer p.attempts.warnIfSlow()
	if p.needsSync(time.Now()) {
		if err := p.sync(ctx, in); err != nil {
			return err
		}
	}
	if p.isStopping() {
		p.schedule() // returning the last pull's message would count as an attempt
		p.window.mode = windowDraining
	}
	switch {
	case p.window.mode == windowDraining && !p.window.isEmpty():
		return p.drain(ctx, in)
	case p.wantsMessages():
		return p.pull(ctx, in)
	case !p.isFinished():
		p.nap(ctx, in)
	}
	return nil
}

func (p *partition) nap(ctx context.Context, in *inbox) {
	p.unlocked(func() {
		p.pullAlarm.wait(ctx, p.pullWait)
		in.collect()
	})
}

func (p *partition) wantsMessages() bool {
	if !p.window.isEmpty() {
		return p.window.isPinned
	}
	isResting := time.Now().Before(p.attempts.restsUntil)
	isBusy := len(p.attempts.active) > 0 || len(p.progress.doubts) > 0
	return !isResting && !isBusy && !p.isStopping()
}

// pull waits up to a second. A shutdown awaits the pull, so that no message is stranded.
func (p *partition) pull(ctx context.Context, in *inbox) (err error) {
	w, config := p.window, &p.state.config
	request := pullRequest{Batch: 1, Expires: p.pullWait, Group: priorityGroup, Pin: p.pin}
	if p.pin != "" {
		wanted := config.MaxAckPending
		if w.mode != windowComplete {
			wanted = p.state.unacknowledged - len(w.entries)
		}
		request.Batch = min(max(wanted, 1), cmp.Or(config.MaxRequestBatch, pullMessages), pullMessages)
		request.MaxBytes = 2 * int(in.conn.MaxPayload())
	} else if w.isEmpty() {
		request.Expires = pullWait
	}
	// There can be more entries than MaxAckPending if the stream has removed some.
	isFull := w.mode == windowComplete && (w.sizeBytes >= maxWindowBytes || len(w.entries) > 2*config.MaxAckPending)
	if isFull {
		request.MaxBytes = 1 // that only keeps the pin
	}
	p.pulledAt = time.Now()
	var status nats.Header
	if p.unlocked(func() { status, err = in.pull(ctx, p.consumer.name, request) }); err != nil {
		return err
	}
	switch code, text := status.Get("Status"), status.Get("Description"); {
	case code == "423" || (code == "400" && p.pin != ""):
		p.pin = ""
	case status != nil && code != "408" && !strings.Contains(text, "Exceeds MaxBytes") && !strings.Contains(text, "Completed"):
		return cmp.Or(unavailable(text), errNoConsumer)
	case isFull && code == "409":
		p.nap(ctx, in)
	}
	in.api.endOutage()
	return nil
}

// receiveAll is called without the mutex, so that partitions decode in parallel.
func (p *partition) receiveAll(messages []*message) {
	entries := make([]*entry, len(messages))
	for index, m := range messages {
		entries[index] = p.toEntry(m)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, e := range entries {
		p.receive(e)
	}
	p.scheduleAlarm.ring()
}

func (p *partition) toEntry(m *message) *entry {
	e, selection := &entry{message: m, receivedAt: time.Now(), batchLimit: 1}, p.options.selection
	if m.header("Mnc-Payload") != "" { // fetched for one call at a time, to bound the memory
		e.change = identified(m, m.Data(), nil)
	} else if e.change = decodeEvent(m, m.Data()); e.change.Key != "" {
		e.batchLimit = p.options.BatchSize
	}
	if m.header("Nats-Marker-Reason") == "" {
		e.collection = selection.collectionOf(&e.change)
	}
	if e.collection == "" || !selection.hasOperation(e.change.Operation) {
		e.state, e.key = entryDone, strconv.FormatInt(m.seq, 10)
	} else if e.change.Key != "" {
		e.key = e.collection + " " + e.change.Key
	}
	return e
}

func (p *partition) receive(e *entry) {
	w := p.window
	switch {
	case !p.group.partitions.fit(e.message):
		w.mode = windowDraining
		p.fail(p.group.subjectsChanged())
		return
	case e.collection == "":
		p.progress.deliver(e.message, foreignLink)
	case p.group.partitions.count == 1:
		p.progress.deliver(e.message, linkOf(e.message, p.options.Stream))
	default:
		p.progress.deliver(e.message, link{})
	}
	if earlier := p.disowned[e.seq]; earlier != nil {
		delete(p.disowned, e.seq)
		if earlier.state == entryDone && earlier.stored().Equal(e.stored()) && e.deliveries() == earlier.deliveries()+1 {
			e.state = entryDone
		}
	}
	if w.isEmpty() {
		p.renewedAt = p.pulledAt
		if w.consumerSeq >= 0 && e.consumerSeq() > w.consumerSeq+1 {
			p.attempts.health.peerSeenAt = e.receivedAt
		}
	}
	p.pin = e.pin()
	w.receive(e, p.pulledAt)
	if e.state == entryDone {
		p.ackAlarm.ring()
	}
}

func (p *partition) needsSync(now time.Time) bool {
	interval := p.group.interval()
	if hasPinsToShare := p.pin != "" && len(p.partitions) > 1; hasPinsToShare {
		interval = p.renewInterval
	}
	if p.window.isInterrupted || now.Sub(p.syncedAt) >= interval {
		return true
	}
	isDue := now.Sub(p.renewedAt) >= p.renewInterval || p.attempts.needsStandbys(now)
	return !p.window.isEmpty() && (isDue || p.window.mode == windowCollecting)
}

// sync compares the window with the consumer, and renews the lease.
func (p *partition) sync(ctx context.Context, in *inbox) error {
	w, known := p.window, p.group.description.Load()
	if time.Since(p.renewedAt) >= p.renewInterval || w.isInterrupted {
		if err := p.reportProgress(in); err != nil {
			return err
		}
	}
	askedAt := p.renewedAt
	state, missing, err := p.read(ctx, in)
	if err != nil {
		return err
	}
	isSurprising := !w.isEmpty() && state.consumerSeq != w.consumerSeq
	if isSurprising || (p.attempts.needsStandbys(time.Now()) && state.waitingPulls == 0) {
		p.unlocked(func() { time.Sleep(secondLook) })
		if state, missing, err = p.read(ctx, in); err != nil {
			return err
		}
	}
	var eventSeq int64
	if len(p.partitions) == 1 {
		for _, each := range known.publications {
			eventSeq = max(eventSeq, each.link.previous)
		}
	}
	p.state, p.syncedAt, w.isPinned = state, time.Now(), state.isPinned()
	p.progress.observe(state, known.stream.State.LastSeq, eventSeq, w.isInterrupted)
	wasCollecting := w.mode == windowCollecting
	p.disown(w.confirm(state.consumerSeq, missing, askedAt, p.syncedAt))
	if wasCollecting && w.mode == windowComplete {
		p.attempts.findSuspects(state)
	}
	p.attempts.observe(state)
	p.sharePins(state)
	in.api.endOutage()
	p.isCutOff = false
	p.updatePhase()
	p.scheduleAlarm.ring()
	p.ackAlarm.ring()
	return nil
}

func (p *partition) reportProgress(in *inbox) (err error) {
	p.renewedAt = time.Now()
	var reports []outgoing
	for _, e := range p.window.entries {
		if p.renewedAt.Sub(e.receivedAt) >= p.renewInterval/2 || !p.window.isLeased(p.renewedAt) {
			reports = append(reports, outgoing{e.Reply(), inProgress})
		}
	}
	p.unlocked(func() { err = in.publish(reports, "") })
	return err
}

// read returns the consumer's state, and how many of its messages the window lacks.
func (p *partition) read(ctx context.Context, in *inbox) (state *consumerState, missing int, err error) {
	for {
		held, consumerSeq := len(p.window.entries), p.window.consumerSeq
		p.unlocked(func() {
			if err = in.checkConnection(); err == nil {
				state, err = p.consumer.read(ctx, in.api)
				in.collect()
			}
		})
		if hasCode(err, jetstream.JSErrCodeConsumerNotFound) {
			if p.absences++; p.absences >= maxAbsences {
				err = workLost("the consumer " + p.consumer.name + " or its stream was deleted")
			}
		}
		if err != nil {
			return nil, 0, err
		}
		p.absences = 0
		if consumerSeq == p.window.consumerSeq { // in a cluster, deliveries can be late
			return state, state.unacknowledged - held, nil
		}
	}
}

func (p *partition) disown(entries []*entry) {
	started := slices.DeleteFunc(entries, func(e *entry) bool { return e.state != entryRunning && e.state != entryDone })
	if len(started) == 0 {
		return
	}
	p.disowned = map[int64]*entry{}
	for _, e := range started {
		p.disowned[e.seq] = e
	}
	warnf("message %d of the worker %s may be handled twice: NATS was unreachable, or the process "+
		"stalled for longer than the consumer's ack_wait", started[0].seq, p.options.Name)
}

// sharePins leaves this partition to a standby if this replica has more than its share.
func (p *partition) sharePins(state *consumerState) {
	pins, share := 0, (len(p.partitions)+state.waitingPulls)/(state.waitingPulls+1)
	for _, each := range p.partitions {
		if each.pin != "" {
			pins++
		}
	}
	if p.pin != "" && pins > share && p.window.mode == windowComplete && !p.attempts.isSlow() {
		p.pin, p.window.mode, p.attempts.restsUntil = "", windowDraining, time.Now().Add(minRest)
	}
}

func (p *partition) acknowledge(ctx context.Context, in *inbox) error {
	entries := p.window.nextAcknowledgements(time.Now())
	if len(entries) == 0 {
		p.unlocked(func() { p.ackAlarm.wait(ctx, quietInterval) })
		return nil
	}
	entries = entries[:min(len(entries), pullMessages)] // the rest needs another look at the lease
	if err := p.answer(ctx, in, entries, func(*entry) string { return ack }); err != nil {
		return err
	}
	in.api.endOutage()
	p.window.remove(entries...)
	p.pullAlarm.ring()
	p.scheduleAlarm.ring()
	return nil
}

// drain returns the remaining messages, once the handled ones are acknowledged.
func (p *partition) drain(ctx context.Context, in *inbox) error {
	w, now := p.window, time.Now()
	if len(p.attempts.active) > 0 || len(w.nextAcknowledgements(now)) > 0 || !w.isLeased(now) {
		p.ackAlarm.ring()
		p.nap(ctx, in)
		return nil
	}
	p.returnedSeq = w.entries[0].seq
	if index := slices.IndexFunc(w.entries, func(e *entry) bool { return e.state != entryDone }); index >= 0 && w.isPinned {
		p.losses.checkReturned(w.entries[index].message)
	}
	return p.answer(ctx, in, w.clear(), func(e *entry) string {
		// With a pin, a delay would keep the next replica's window from getting complete.
		if e.retryAt.After(now) && !w.isPinned {
			return fmt.Sprintf(`%s {"delay":%d}`, nak, e.retryAt.Sub(now))
		}
		return nak
	})
}

func (p *partition) answer(ctx context.Context, in *inbox, entries []*entry, body func(*entry) string) (err error) {
	answers := make([]outgoing, len(entries))
	for index, e := range entries {
		answers[index] = outgoing{e.Reply(), body(e)}
	}
	p.unlocked(func() { err = in.answer(ctx, answers) })
	return err
}

// leaveNote stores the progress, because a purge or an expiry also changes the consumer's state. It is
// called without the mutex, and ignores errors because the note is optional.
func (p *partition) leaveNote() {
	a := p.group.newAPI()
	if !a.js.Conn().IsConnected() {
		return
	}
	ctx, cancel := context.WithTimeout(p.lasting, farewellTimeout)
	defer cancel()
	stream, err := a.streamState(ctx, "")
	if err != nil {
		return
	}
	state, err := p.consumer.read(ctx, a)
	if err != nil {
		return
	}
	var text string
	p.locked(func() {
		p.progress.observe(state, stream.State.LastSeq, 0, false)
		var unhandledSeq int64
		if state.unacknowledged > 0 { // the ack floor of a quiet partition can be far older than these messages
			unhandledSeq = max(state.acknowledgedSeq+1, p.returnedSeq)
		}
		text = p.progress.note(unhandledSeq)
	})
	_, _ = p.consumer.note(ctx, a, progressNote, text)
}
