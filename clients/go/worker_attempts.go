// Calls the handler for a partition's changes, and decides what follows a failure.
//
// A change that kills the process leaves nothing but its delivery count, and all other changes in the
// window have the same count. So a suspect runs alone, and the consumer's metadata names it
// meanwhile. A replica that finds this note knows the culprit.

package mnc

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"
)

const (
	suspectNote = "mnc.suspect"
	// How long a failure waits for another running call to show that the handler works.
	proofWait = 5 * time.Second
)

// call is one attempt at a change or a batch.
type call struct {
	batch       []*entry
	beganAt     time.Time
	isAtBarrier bool // whether it waits for other partitions, and therefore takes up none of the concurrency
	isReported  bool
}

type failure struct {
	entry            *entry
	err              error
	history          *failureHistory
	beganAt, endedAt time.Time
}

// attempts has the running and the failed calls of one partition.
type attempts struct {
	*replica
	number int
	wake   func()

	window              *window
	health              health
	active              []*call
	undecided           []failure
	endedAt, restsUntil time.Time
}

func newAttempts(r *replica, number int, w *window, wake func()) *attempts {
	return &attempts{replica: r, number: number, window: w, wake: wake, health: health{failures: map[int64]*failureHistory{}}}
}

func (a *attempts) start(batch []*entry) {
	for _, e := range batch {
		e.state = entryRunning
	}
	isShared := len(a.partitions) > 1 && covers(a.group.partitions.drops(), batch[0].Subject())
	c := &call{batch: batch, beganAt: time.Now(), isAtBarrier: isShared}
	a.active = append(a.active, c)
	a.calls.Go(func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		if err := a.run(c); err != nil {
			a.window.mode = windowDraining
			a.guard(err)
		}
		for _, e := range batch {
			if e.state == entryRunning {
				e.state = entryWaiting
			}
		}
		a.active = slices.DeleteFunc(a.active, func(each *call) bool { return each == c })
		a.endedAt = time.Now()
		a.wake()
	})
}

// run returns the errors of NATS and of the shutdown, but not those of the handler.
func (a *attempts) run(c *call) (err error) {
	if c.isAtBarrier {
		if isOwn, err := a.passBarrier(c); !isOwn {
			return err
		}
	}
	changes := make([]Change, len(c.batch))
	for index, e := range c.batch {
		if changes[index], err = a.prepare(e); err != nil {
			return err
		}
	}
	switch first := c.batch[0]; {
	case !a.owns(first):
	case first.isSuspect:
		return a.trySuspect(c, changes)
	case first.fatalErr != nil:
		a.giveUp(first, changes[0])
	default:
		if err := a.try(c, changes); err != nil {
			a.recordFailure(c, err)
		}
	}
	return nil
}

func (a *attempts) owns(e *entry) bool { return e.isHeld && a.window.isLeased(time.Now()) }

// passBarrier says whether this partition is to handle the event now.
func (a *attempts) passBarrier(c *call) (hasTurn bool, err error) {
	e, seq := c.batch[0], c.batch[0].seq
	isHeld := func() bool { return e.isHeld && a.window.mode == windowComplete }
	a.unlocked(func() {
		err = a.group.retry(a.running, func(ctx context.Context, api *api) (err error) {
			hasTurn, err = a.group.awaitTurn(ctx, api, a.number, seq, func() bool {
				a.mu.Lock()
				defer a.mu.Unlock()
				return isHeld()
			})
			return err
		})
	})
	if !hasTurn || !isHeld() {
		return false, err
	}
	c.isAtBarrier, c.beganAt = false, time.Now()
	if a.number > 0 {
		e.state = entryDone
	}
	return a.number == 0, nil
}

// prepare returns the change for the handler.
func (a *attempts) prepare(e *entry) (_ Change, err error) {
	m, change := e.message, e.change
	if e.isUsed || m.header("Mnc-Payload") != "" {
		a.unlocked(func() { change, err = decodeMessage(a.running, a.options.JetStream, m) })
	}
	if change.Err != nil && !a.options.AcceptUnreadable {
		change = asOutboxMessage(m, change)
	} else if isBareUpdate := change.Action == None && change.Key != ""; isBareUpdate {
		var known *publication
		a.unlocked(func() { known, err = a.group.publicationOf(a.running, e.collection) })
		if known != nil && known.omitsDocuments {
			change.Action, change.Err = Unreadable, noDocument(m)
		}
	}
	change.Attempt, e.isUsed = e.deliveries()+e.retries, true
	return change, err
}

// try calls the handler, and returns its error if that is down to a single change.
func (a *attempts) try(c *call, changes []Change) (err error) {
	o, first := a.options, c.batch[0]
	if index := slices.IndexFunc(changes, func(c Change) bool { return c.Err != nil }); index >= 0 && !o.AcceptUnreadable {
		err = fmt.Errorf("%w; AcceptUnreadable would pass it to the handler", changes[index].Err)
	} else {
		a.unlocked(func() {
			err = callWithin(a.lasting, o.Timeout, func(ctx context.Context) error { return o.handler(ctx, changes) })
		})
	}
	switch {
	case err == nil:
		a.health.succeed()
		o.State.failures.Store(0)
		for _, e := range c.batch {
			e.state = entryDone
		}
	case len(c.batch) > 1:
		warnf("the worker %s splits a failed batch of %d: %v", o.Name, len(c.batch), err)
		for _, e := range c.batch {
			e.batchLimit = (len(c.batch) + 1) / 2
		}
	default:
		warnf("attempt %d of the worker %s at message %d failed (%s): %v",
			first.deliveries()+first.retries, o.Name, first.seq, first.describe(), err)
		return err
	}
	return nil
}

func (a *attempts) recordFailure(c *call, err error) {
	e := c.batch[0]
	a.options.State.failures.Add(1)
	f := failure{e, err, a.health.fail(e.message), c.beganAt, time.Now()}
	e.state, e.batchLimit, e.retryAt = entryFailed, 1, f.endedAt.Add(a.options.backoff(a.countIn(f)))
	if a.health.blamesChange(f.history) {
		a.decide(f, 0)
	} else {
		a.undecided = append(a.undecided, f)
	}
}

// countIn counts attempts. It ignores the deliveries of a pinned consumer, which each handover of
// the window raises.
func (a *attempts) countIn(f failure) int {
	if a.window.isPinned {
		return f.history.count
	}
	return f.entry.deliveries()
}

// needsStandbys says whether a failure awaits the next observe.
func (a *attempts) needsStandbys(now time.Time) bool {
	if len(a.undecided) == 0 {
		return false
	}
	f, isIdle := a.undecided[0], len(a.active) == 0 && len(a.window.nextBatch(now)) == 0
	return isIdle || now.Sub(f.endedAt) >= proofWait || a.health.blamesChange(f.history)
}

// observe decides on the failures, and drops failing changes that the consumer no longer has.
func (a *attempts) observe(state *consumerState) {
	now := time.Now()
	if state.waitingPulls > 0 {
		a.health.peerSeenAt = now
	}
	for a.needsStandbys(now) {
		a.decide(a.undecided[0], state.waitingPulls)
		a.undecided = slices.Delete(a.undecided, 0, 1)
	}
	a.health.forget(state.acknowledgedSeq)
	var gone []*entry
	for _, e := range a.window.entries {
		if e.seq <= state.acknowledgedSeq && a.isStuck(e) {
			gone = append(gone, e)
			warnf("message %d of the worker %s was skipped by an operator or removed from the stream (%s)",
				e.seq, a.options.Name, e.describe())
		}
	}
	if len(gone) > 0 { // each check needs a consumer, and a purge can remove a whole window
		a.window.remove(gone...)
		a.losses.checkReturned(gone[0].message)
	}
}

func (a *attempts) isStuck(e *entry) bool {
	isAtBarrier := slices.ContainsFunc(a.active, func(c *call) bool { return c.isAtBarrier && c.batch[0] == e })
	return isAtBarrier || (e.retries > 0 && e.state == entryWaiting)
}

// decide passes the change on to another replica, gives up on it, or retries it.
func (a *attempts) decide(f failure, standbys int) {
	e, now := f.entry, time.Now()
	if !e.isHeld || a.window.mode == windowDraining {
		return
	}
	e.state = entryWaiting
	isLast := a.options.MaxAttempts > 0 && a.countIn(f) >= a.options.MaxAttempts
	if a.health.passOn(f.history, standbys) {
		a.rest(f, now)
	} else if isLast && a.health.mayGiveUp(f.history, e.message, now) {
		if a.options.OnGiveUp != nil {
			e.fatalErr, e.retryAt = f.err, time.Time{}
			return
		}
		a.fail(f.err)
	}
	e.retries++
	// JetStream counts an expired message as acknowledged, so nobody else would notice.
	delay := max(e.retryAt.Sub(now), 0)
	if now.Sub(e.stored())+delay+time.Second >= a.group.stream().maxAge() {
		a.fail(workLost(fmt.Sprintf("message %d expires before its next attempt", e.seq)))
	}
	if a.window.isPinned {
		time.AfterFunc(delay, a.scheduleAlarm.ring)
	} else {
		a.window.mode = windowDraining // any replica may make the next attempt
	}
}

func (a *attempts) rest(f failure, now time.Time) {
	if a.window.isPinned || (a.health.rests > 0 && f.entry.deliveries() == 1) {
		f.entry.retryAt = now // the others needn't wait for a replica that keeps failing
	}
	rest := a.health.beginRest(f.endedAt.Sub(f.beganAt))
	a.window.mode, a.restsUntil = windowDraining, f.entry.retryAt.Add(rest)
	warnf("this replica of the worker %s has no recent success, and leaves the changes to the others for %.0f s",
		a.options.Name, rest.Seconds())
}

func (a *attempts) giveUp(e *entry, change Change) {
	err := e.fatalErr
	if onGiveUp := a.options.OnGiveUp; onGiveUp != nil {
		a.unlocked(func() { err = <-callSafely(func() error { return onGiveUp(a.lasting, change, err) }) })
	}
	if err == nil {
		e.state = entryDone
		return
	}
	e.retryAt, a.window.mode = time.Now().Add(a.options.backoff(change.Attempt)), windowDraining
	a.fail(err)
}

// findSuspects examines a window that has just become complete.
func (a *attempts) findSuspects(state *consumerState) {
	if a.options.MaxAttempts == 0 {
		return
	}
	for _, e := range a.window.entries {
		if e.note() == state.config.Metadata[suspectNote] {
			e.isSuspect, e.batchLimit, e.fatalErr = true, 1, e.killError()
			return
		}
	}
	least, room := max(a.options.MaxAttempts, 2), a.options.changesAtOnce()
	if state.isPinned() { // an ordinary deploy delivers the whole window a second time
		least = max(least, 3)
	}
	for _, e := range a.window.entries {
		if room > 0 && e.state == entryWaiting && e.deliveries() >= least && a.health.failures[e.seq] == nil {
			e.isSuspect, e.batchLimit = true, 1
			room--
		}
	}
}

func (a *attempts) trySuspect(c *call, changes []Change) error {
	e := c.batch[0]
	if e.fatalErr == nil {
		isPermitted, err := a.noteSuspect(e.note())
		if err != nil {
			return err
		}
		// Without the permission for notes, only the deliveries of a lone change are evidence.
		isOver := e.deliveries() > a.options.MaxAttempts && !a.window.isPinned
		if !isPermitted && isOver && a.options.OnGiveUp != nil {
			e.fatalErr = e.killError()
		}
	}
	var handlerErr error
	switch {
	case !a.owns(e):
	case e.fatalErr != nil:
		logErrorf("the worker %s gives up: %v", a.options.Name, e.fatalErr)
		a.giveUp(e, changes[0])
	default:
		handlerErr = a.try(c, changes)
	}
	_, err := a.noteSuspect("")
	e.isSuspect = e.state == entryRunning && handlerErr == nil // then it hasn't run yet
	if handlerErr != nil {
		a.recordFailure(c, handlerErr)
	}
	return err
}

// noteSuspect returns false if the user may not leave notes. A shutdown doesn't wait for an outage.
func (a *attempts) noteSuspect(text string) (isPermitted bool, err error) {
	ctx, cancel := context.WithCancel(a.lasting)
	defer cancel()
	release := context.AfterFunc(a.running, func() { time.AfterFunc(proofWait, cancel) })
	defer release()
	a.unlocked(func() {
		err = a.group.retry(ctx, func(ctx context.Context, api *api) (err error) {
			isPermitted, err = a.group.consumers[a.number].note(ctx, api, suspectNote, text)
			return err
		})
	})
	if ctx.Err() != nil {
		return true, nil
	}
	return isPermitted, err
}

// isSlow says whether draining the window would take more than a moment.
func (a *attempts) isSlow() bool {
	return slices.ContainsFunc(a.active, func(c *call) bool { return time.Since(c.beganAt) > proofWait })
}

func (a *attempts) warnIfSlow() {
	for _, c := range a.active {
		took := time.Since(c.beganAt)
		if took <= a.group.ackWait || c.isReported || c.isAtBarrier {
			continue
		}
		c.isReported = true
		changes := c.batch[0].describe()
		if len(c.batch) > 1 {
			changes += fmt.Sprintf(", and %d more", len(c.batch)-1)
		}
		warnf("the handler of the worker %s has been running for %.0f s at message %d (%s): Timeout can limit that",
			a.options.Name, took.Seconds(), c.batch[0].seq, changes)
	}
}

func (e *entry) describe() string {
	text := cmp.Or(e.change.Operation, "change") + " in " + e.collection
	if e.change.Key != "" {
		text += ", document " + e.change.Key
	}
	return text
}

func (e *entry) note() string { return fmt.Sprint(e.seq, e.stored().UnixNano()) }

func (e *entry) killError() error {
	return fmt.Errorf("the process died or froze during the last attempt at message %d (%s)", e.seq, e.describe())
}
