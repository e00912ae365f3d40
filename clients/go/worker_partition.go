// Fills one partition's window from its consumer, keeps the lease, and acknowledges.
//
// One goroutine pulls and reads the consumer's state in turn, so that no delivery is in flight while
// the two are compared. A second goroutine sends the acknowledgements, and that of the inbox adds the
// deliveries to the window.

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
	maxAbsences         = 8
	handoverNoteTimeout = 2 * time.Second
	farewellTimeout     = 8 * time.Second
	shortestPullWait    = 40 * time.Millisecond
)

// partition is one replica's side of one consumer.
type partition struct {
	*replica
	consumer                *durable
	renewInterval, pullWait time.Duration
	beganAt                 time.Time
	pullAlarm, ackAlarm     alarm
	answering               sync.WaitGroup // the goroutines that acknowledge and recall

	window                        *window
	attempts                      *attempts
	progress                      *progress
	state                         *consumerState
	standbys                      *standbys
	lastDelivery                  *message
	pulledAt, renewedAt, syncedAt time.Time
	heldAt                        time.Time // the last sync before the shutdown; without a pin, a paused replica doesn't pull
	isCutOff, wasInterrupted      bool
	isRecalling                   bool // whether recallDuringPull is at work
	absences                      int
	returnedSeq                   int64 // the oldest of the messages that were last returned to JetStream
}

func newPartition(r *replica, number int, state *consumerState, progress *progress) *partition {
	renewInterval := r.group.ackWait / 5
	p := &partition{
		replica: r, consumer: r.group.consumers[number], state: state, progress: progress,
		renewInterval: renewInterval, pullWait: min(pullWait, renewInterval), pullAlarm: newAlarm(), ackAlarm: newAlarm(),
		window: newWindow(r.group.ackWait, r.options.Concurrency > 1), wasInterrupted: true, beganAt: time.Now(),
	}
	p.standbys = &standbys{replica: r, consumer: p.consumer}
	p.attempts = &attempts{replica: r, number: number, wake: p.wake, window: p.window, standbys: p.standbys}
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
	var in *inbox
	var err error
	if p.unlocked(func() { in, err = openInbox(p.options.JetStream.Conn(), p.receiveAll) }); err != nil {
		p.fail(err)
		return
	}
	ctx, cancel := context.WithCancel(p.lasting)
	p.answering.Go(func() {
		// It outlasts the last pull, which may still bring a message.
		p.locked(func() { p.guard(p.repeat(ctx, in, p.acknowledge, func() bool { return ctx.Err() != nil })) })
	})
	err = p.repeat(ctx, in, p.step, p.isFinished)
	p.window.interrupt() // for good, so that not even a late delivery is started
	p.guard(err)
	cancel()
	p.unlocked(func() {
		p.answering.Wait()
		in.close()
	})
	if err == nil {
		p.unlocked(p.leaveNote)
	}
}

type stepFunc func(context.Context, *sender) error

// repeat takes steps, through outages, until isDone.
func (p *partition) repeat(ctx context.Context, in *inbox, step stepFunc, isDone func() bool) error {
	for a := p.group.newAPI(); !isDone(); {
		var s *sender
		p.unlocked(func() { s = in.newSender(a) })
		var err error
		for err == nil && !isDone() {
			err = step(ctx, s)
		}
		if err == nil || isDone() {
			return nil
		}
		p.window.interrupt()
		p.wasInterrupted, p.isCutOff = true, p.isCutOff || a.isCutOff()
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

func (p *partition) isFinished() bool {
	if !p.isStopping() || len(p.attempts.active) > 0 {
		return false
	}
	isEmpty := p.window.isEmpty() && !p.mayGetLateDeliveries()
	return isEmpty || time.Since(latest(p.attempts.endedAt, p.pulledAt, p.heldAt)) > p.group.ackWait
}

// mayGetLateDeliveries allows for a cluster, in which a pull can end before its messages arrive.
func (p *partition) mayGetLateDeliveries() bool {
	return p.window.pin != "" && p.pulledAt.After(p.syncedAt) && !p.wasInterrupted
}

func (p *partition) step(ctx context.Context, s *sender) (err error) {
	defer p.attempts.warnIfSlow()
	if p.needsSync(time.Now()) {
		if err := p.sync(ctx, s); err != nil {
			return err
		}
	}
	if p.isStopping() {
		p.schedule() // returning the last pull's message would count as an attempt
		p.window.drain()
	}
	switch {
	case p.window.mode == windowDraining && !p.window.isEmpty():
		err = p.drain(ctx, s)
	case p.wantsMessages():
		err = p.pull(ctx, s)
	case !p.isFinished():
		p.nap(ctx)
	}
	if err != nil {
		return err
	}
	return p.reportSlowCall(s)
}

// reportSlowCall doesn't wait for the next renewal, because a new leader dates a message by its
// publication unless it has had a progress report.
func (p *partition) reportSlowCall(s *sender) error {
	if slow := p.attempts.slowCalls(p.pullWait / 2); len(slow) > 0 {
		if first := slow[0].batch[0]; first.isHeld && first.receivedAt.After(p.renewedAt) {
			return p.reportProgress(s, first)
		}
	}
	return nil
}

func (p *partition) nap(ctx context.Context) {
	p.unlocked(func() { p.pullAlarm.wait(ctx, p.pullWait) })
}

func (p *partition) wantsMessages() bool {
	if !p.window.isEmpty() {
		return p.window.isPinned
	}
	isBusy := len(p.attempts.active) > 0 || len(p.progress.suspectedLosses) > 0
	return !p.standbys.haveTurn() && !isBusy && !p.isStopping()
}

// nextPullWait is a fifth of this replica's age, so that the worker of a test stops quickly.
func (p *partition) nextPullWait() time.Duration {
	return min(max(time.Since(p.beganAt)/5, shortestPullWait), p.pullWait)
}

// pull waits up to a second. A shutdown awaits the pull, so that no message is stranded.
func (p *partition) pull(ctx context.Context, s *sender) (err error) {
	w, config := p.window, &p.state.config
	request := pullRequest{Batch: 1, Expires: p.nextPullWait(), Group: priorityGroup, Pin: w.pin}
	if w.pin != "" {
		wanted := config.MaxAckPending
		if w.mode == windowCollecting {
			wanted = p.state.unacknowledged - len(w.entries)
		}
		request.Batch = min(max(wanted, 1), cmp.Or(config.MaxRequestBatch, pullMessages), pullMessages)
		request.MaxBytes = 2 * int(s.conn.MaxPayload())
	}
	// There can be more entries than MaxAckPending if the stream has removed some.
	isFull := w.mode == windowComplete && (w.sizeBytes >= maxWindowBytes || len(w.entries) > 2*config.MaxAckPending)
	if isFull {
		request.MaxBytes = 1 // that only keeps the pin
	}
	p.pulledAt, p.standbys.isPulling = time.Now(), true
	w.notePull(p.pulledAt)
	var status nats.Header
	p.unlocked(func() { status, err = s.pull(ctx, p.consumer.name, request) })
	p.standbys.isPulling = false
	if err != nil {
		p.standbys.abandonedUntil = time.Now().Add(p.pullWait)
		return err
	}
	switch code, text := status.Get("Status"), status.Get("Description"); {
	case code == "423" || (code == "400" && w.pin != ""):
		w.losePin()
	case status != nil && code != "408" && !strings.Contains(text, "Exceeds MaxBytes") && !strings.Contains(text, "Completed"):
		return cmp.Or(unavailable(text), errNoConsumer)
	case isFull && code == "409":
		p.nap(ctx)
	}
	s.api.endOutage()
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
	selection, partitions := p.options.selection, p.group.partitions
	e := &entry{message: m, earlierDeliveries: m.deliveries() - 1, maxBatch: 1}
	e.isShared = partitions.count > 1 && covers(partitions.drops(), m.Subject())
	if m.header("Mnc-Payload") != "" { // fetched for one call at a time, to bound the memory
		e.change = identified(m, m.Data(), nil)
	} else if e.change = decodeEvent(m, m.Data()); e.change.Key != "" {
		e.maxBatch = p.options.BatchSize
	}
	if m.header("Nats-Marker-Reason") == "" && !p.group.publication().isForeign(m) {
		e.collection = selection.collectionOf(&e.change)
	}
	if e.collection == "" || !selection.hasOperation(e.change.Operation) || isRedundant(m.header(skipIfHeader), ">") {
		e.state, e.key = entryDone, strconv.FormatInt(m.seq, 10)
	} else if e.change.Key != "" {
		e.key = e.collection + " " + e.change.Key
		p.ordering.setKey(e, p.group.lacksKey(m))
		noteIfUndescribed(e.message, &e.change)
	}
	return e
}

func (p *partition) receive(e *entry) {
	w := p.window
	switch {
	case !p.group.admits(e.message):
		w.drain()
		p.fail(p.group.subjectsChanged())
		return
	case e.collection == "":
		p.progress.deliver(e.message, foreignLink)
	case p.group.partitions.count == 1:
		p.progress.deliver(e.message, linkOf(e.message, p.options.Stream))
	default:
		p.progress.deliver(e.message, link{})
	}
	// Dated under the mutex, so that every later progress report includes the entry.
	e.receivedAt, p.lastDelivery = time.Now(), e.message
	p.attempts.skipIfListed(e)
	w.receive(e)
	if p.standbys.haveTurn() && w.isPinned { // a late delivery must not end the rest
		w.drain()
	}
	if !p.standbys.isPulling {
		p.pullAlarm.ring()
	}
	if e.state == entryDone || e.boundary != "" { // a begin may supersede an end
		p.ackAlarm.ring()
	}
}

func (p *partition) needsSync(now time.Time) bool {
	w := p.window
	switch {
	case p.needsRenewal(now), !w.isEmpty() && w.mode == windowCollecting:
		return true
	case p.isStopping(), !w.isEmpty() && w.mode == windowDraining:
		return p.mayGetLateDeliveries()
	}
	hasLostPin := w.isPinned && w.pin == ""
	return !w.isEmpty() && (hasLostPin || !w.mayStart(now))
}

func (p *partition) needsRenewal(now time.Time) bool {
	isDue := now.Sub(p.renewedAt) >= min(p.renewInterval, p.group.interval())
	return isDue || p.wasInterrupted || !p.window.isLeased(now)
}

// sync compares the window with the consumer, and renews the lease.
func (p *partition) sync(ctx context.Context, s *sender) error {
	w := p.window
	endSeq, eventSeq := p.group.ends()
	if p.needsRenewal(time.Now()) {
		p.renewedAt = time.Now()
		if err := p.reportProgress(s, w.entries...); err != nil {
			return err
		}
	}
	reading, err := p.readAfterLateDeliveries(ctx, s)
	if err != nil {
		return err
	}
	p.state, p.syncedAt = reading.consumerState, time.Now()
	if p.state.isRestarting {
		p.rejoin()
	}
	if !p.isStopping() {
		p.heldAt = p.syncedAt
	}
	p.progress.observe(p.state, endSeq, eventSeq, p.wasInterrupted)
	p.wasInterrupted = false
	if recalled := p.confirm(reading); w.mode == windowReclaiming {
		p.recallDuringPull(ctx, s, recalled)
	} else if err := p.recall(ctx, s, recalled); err != nil {
		return err
	}
	if err := p.sharing.balance(ctx, s.api, p); err != nil {
		return err
	}
	s.api.endOutage()
	p.isCutOff = false
	p.updatePhase()
	p.scheduleAlarm.ring()
	p.ackAlarm.ring()
	return nil
}

// confirm applies the consumer's state, and returns the sequence numbers to recall.
func (p *partition) confirm(reading *consumerReading) []int64 {
	w, state := p.window, reading.consumerState
	wasCollecting := w.mode == windowCollecting
	disowned, recalled := w.confirm(reading, p.syncedAt)
	if len(disowned) > 0 {
		warnf("message %d of the worker %s may be handled twice: NATS was unreachable, or the process "+
			"stalled for longer than the consumer's ack_wait", disowned[0].seq, p.options.Name)
	}
	if wasCollecting {
		inherit(w, state.config.Metadata)
	}
	if wasCollecting && w.mode == windowComplete {
		p.inheritReport(state)
		p.attempts.findSuspects(state)
	}
	p.attempts.dropSkipped(state)
	p.standbys.observe(state)
	return recalled
}

func (p *partition) reportProgress(s *sender, entries ...*entry) (err error) {
	reports := make([]outgoing, len(entries))
	for index, e := range entries {
		reports[index] = outgoing{e.Reply(), inProgress}
	}
	p.unlocked(func() { err = s.publish(reports, "") })
	return err
}

func (p *partition) readAfterLateDeliveries(ctx context.Context, s *sender) (*consumerReading, error) {
	reading, err := p.read(ctx, s)
	pauses := []time.Duration{p.pullWait / 10}
	if err == nil && reading.pin == p.window.pin {
		pauses = append(pauses, p.pullWait*4/10)
	}
	for _, pause := range pauses {
		if err == nil && p.window.lacksDeliveries(reading) {
			p.unlocked(func() { time.Sleep(pause) })
			reading, err = p.read(ctx, s)
		}
	}
	return reading, err
}

func (p *partition) read(ctx context.Context, s *sender) (_ *consumerReading, err error) {
	for {
		held, consumerSeq, askedAt := len(p.window.entries), p.window.consumerSeq, time.Now()
		var state *consumerState
		p.unlocked(func() {
			if err = s.checkConnection(); err == nil {
				state, err = p.consumer.read(ctx, s.api)
				s.flush()
			}
		})
		if hasCode(err, jetstream.JSErrCodeConsumerNotFound) {
			if p.absences++; p.absences >= maxAbsences {
				err = errReplaced
			}
		}
		if err != nil {
			return nil, err
		}
		p.absences = 0
		if consumerSeq == p.window.consumerSeq { // in a cluster, deliveries can be late
			return &consumerReading{state, state.unacknowledged - held, askedAt, p.renewedAt}, nil
		}
	}
}

func (p *partition) acknowledge(ctx context.Context, s *sender) error {
	entries := p.window.nextAcknowledgements(time.Now())
	if len(entries) == 0 {
		p.unlocked(func() { p.ackAlarm.wait(ctx, quietInterval) })
		return nil
	}
	entries = entries[:min(len(entries), maxAnswers)] // the rest needs another look at the lease
	if err := p.answer(ctx, s, entries, func(*entry) string { return ack }); err != nil {
		return err
	}
	s.api.endOutage()
	p.window.remove(entries...)
	for _, e := range entries {
		if needsNote(p.window, e) {
			p.attempts.noteBoundary(e)
		}
	}
	p.pullAlarm.ring()
	p.scheduleAlarm.ring()
	return nil
}

// recall rejects messages that this replica hasn't received. JetStream ignores other numbers.
func (p *partition) recall(ctx context.Context, s *sender, seqs []int64) (err error) {
	model, consumerSeq := p.lastDelivery, p.state.consumerSeq
	for chunk := range slices.Chunk(seqs, maxAnswers) {
		if err != nil || model == nil || !p.window.isLeased(time.Now()) {
			break
		}
		p.unlocked(func() {
			answers := make([]outgoing, len(chunk))
			for index, seq := range chunk {
				answers[index] = outgoing{model.replyFor(seq, consumerSeq), nak}
			}
			err = s.answer(ctx, answers)
		})
	}
	return err
}

// recallDuringPull recalls twice, in the background: JetStream serves pulls in turn, and the other
// replica's comes first.
func (p *partition) recallDuringPull(ctx context.Context, s *sender, seqs []int64) {
	if len(seqs) == 0 || p.isRecalling {
		return
	}
	p.isRecalling, s = true, s.fork(p.group.newAPI())
	p.answering.Go(func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		for range 2 {
			if p.pause(p.pullWait/4) && p.window.mode == windowReclaiming {
				_ = p.recall(ctx, s, seqs) // the next comparison tries again
			}
		}
		p.isRecalling = false
	})
}

// drain returns the remaining messages, once the handled ones are acknowledged.
func (p *partition) drain(ctx context.Context, s *sender) error {
	w, now := p.window, time.Now()
	if w.isPinned && !p.attempts.mayHang() {
		p.standbys.postponeTurn()
	}
	isLeaving := p.isStopping() || p.standbys.haveTurn()
	if !isLeaving && p.attempts.hasSlowCall() && w.reclaim(now) {
		return nil
	}
	if len(p.attempts.active) > 0 || len(w.nextAcknowledgements(now)) > 0 {
		p.ackAlarm.ring()
		p.nap(ctx)
		return nil
	}
	if !w.isLeased(now) {
		return nil // the next step renews the lease
	}
	// Without a pin, the redelivery of a failed change is what counts its attempt.
	if w.isPinned || !slices.ContainsFunc(w.entries, func(e *entry) bool { return !e.retryAt.IsZero() }) {
		p.unlocked(p.noteHandover)
	}
	if !w.isLeased(time.Now()) {
		if err := p.sync(ctx, s); err != nil {
			return err
		}
	}
	if w.isEmpty() || w.mode != windowDraining || !w.isLeased(time.Now()) {
		return nil
	}
	return p.returnMessages(ctx, s)
}

// noteHandover is called without the mutex. It doesn't wait long, and ignores errors: without the note,
// the handover only counts as an attempt.
func (p *partition) noteHandover() {
	ctx, cancel := context.WithTimeout(p.lasting, handoverNoteTimeout)
	defer cancel()
	_ = p.group.retry(ctx, func(ctx context.Context, a *api) error {
		_, err := p.consumer.note(ctx, a, handoverNote, func(state *consumerState) string {
			p.mu.Lock()
			defer p.mu.Unlock()
			now := time.Now()
			if p.isStopping() {
				now = never
			}
			return toHandoverNote(p.window.entries, state.config.Metadata, state.acknowledgedSeq, now)
		})
		return err
	})
}

func (p *partition) returnMessages(ctx context.Context, s *sender) error {
	w, now := p.window, time.Now()
	entries := w.clear()
	p.returnedSeq = entries[0].seq
	if index := slices.IndexFunc(entries, func(e *entry) bool { return e.state != entryDone }); index >= 0 && w.isPinned {
		p.losses.checkReturned(entries[index].message)
	}
	return p.answer(ctx, s, entries, func(e *entry) string {
		// With a pin, a delay would keep the next replica's window from getting complete.
		if e.retryAt.After(now) && !w.isPinned {
			return fmt.Sprintf(`%s {"delay":%d}`, nak, e.retryAt.Sub(now))
		}
		return nak
	})
}

func (p *partition) answer(ctx context.Context, s *sender, entries []*entry, body func(*entry) string) (err error) {
	answers := make([]outgoing, len(entries))
	for index, e := range entries {
		answers[index] = outgoing{e.Reply(), body(e)}
	}
	p.unlocked(func() { err = s.answer(ctx, answers) })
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
	_, _ = p.consumer.note(ctx, a, progressNote, func(*consumerState) string { return text })
	p.locked(func() { p.leaveReport(ctx, a, state) })
}
