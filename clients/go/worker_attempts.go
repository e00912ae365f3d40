// Calls the handler for a partition's changes, and carries out the policy if a call fails.

package mnc

import (
	"context"
	"fmt"
	"slices"
	"time"
)

const (
	// A call that takes longer isn't worth waiting for.
	slowCall     = 5 * time.Second
	settlePoll   = 20 * time.Millisecond
	logRateLimit = 10 * time.Second
)

// attempts has the running calls of one partition.
type attempts struct {
	*replica
	number int
	wake   func()

	window    *window
	standbys  *standbys
	active    []*call // the oldest first
	endedAt   time.Time
	skips     skips
	failedSeq int64 // the last change that has failed here, and therefore doesn't kill the process
}

func (a *attempts) start(c *call) {
	a.active = append(a.active, c)
	a.calls.Go(func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		if err := a.run(c); err != nil {
			a.window.drain()
			a.guard(err)
		}
		a.scheduler.end(c)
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
	first, change := c.batch[0], changes[0]
	var failed *failure
	if first.isSuspected() {
		failed, err = a.trySuspect(c, changes)
	} else {
		failed = a.try(c, changes)
	}
	if failed != nil && err == nil {
		a.settle(first, change, failed)
	}
	return err
}

// passBarrier says whether this partition is to handle the event now.
func (a *attempts) passBarrier(c *call) (_ bool, err error) {
	e, own := c.batch[0], noTurn
	if a.number > 0 && e.boundary == beginBoundary && needsNote(a.window, e) {
		if _, err := a.note(boundaryNote, e.stamp()); err != nil {
			return false, err
		}
	}
	b := newBarrier(a, e)
	a.unlocked(func() {
		err = a.group.retry(a.running, func(ctx context.Context, api *api) (err error) {
			own, err = b.awaitTurn(ctx, api)
			return err
		})
	})
	if e.isPassed = false; own == noTurn || !a.isHeldAtBarrier(e) {
		return false, err
	}
	c.isAtBarrier, c.beganAt = false, time.Now()
	if own == turnToAcknowledge {
		e.state = entryDone
	}
	return own == turnToHandle, nil
}

// noteBoundary writes in the background. Only partition 0 notes an end: in the others, the note would
// claim readiness.
func (a *attempts) noteBoundary(e *entry) {
	if a.number > 0 && e.boundary == endBoundary {
		return
	}
	a.calls.Go(func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		_, err := a.note(boundaryNote, e.stamp())
		a.guard(err)
	})
}

// prepare returns a change that no call has had.
func (a *attempts) prepare(e *entry) (_ Change, err error) {
	m, change := e.message, e.change
	if e.wasStarted || m.header("Mnc-Payload") != "" {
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
	change.Attempt, e.wasStarted = e.attempts()+1, true
	return detached(change, m), err
}

// try calls the handler, and returns the failure only if the call had one change.
func (a *attempts) try(c *call, changes []Change) (failed *failure) {
	o, wasCalled := a.options, false
	if !a.mayStart(c.batch[0]) {
		return nil
	}
	if index := slices.IndexFunc(changes, func(c Change) bool { return c.Err != nil }); index >= 0 && !o.AcceptUnreadable {
		failed = toFailure(fmt.Errorf("%w; AcceptUnreadable would pass it to the handler", changes[index].Err))
	} else if index := slices.IndexFunc(c.batch, func(e *entry) bool { return e.orderFailure != nil }); index >= 0 {
		failed = c.batch[index].orderFailure
	} else {
		wasCalled = true
		a.unlocked(func() {
			failed = callWithin(a.lasting, o.Timeout, func(ctx context.Context) error { return o.handler(ctx, changes) })
		})
	}
	if failed == nil {
		a.policy.succeed(c, a.windows)
		a.report.succeed(seqsOf(c.batch), time.Now())
		o.State.failures.Store(0)
		a.longestSuccess = max(a.longestSuccess, time.Since(c.beganAt))
		return nil
	}
	// OrderBy isn't called again, so no pause would end its error.
	if failed.isRateLimit && wasCalled {
		a.limitRate(c, failed)
		return nil
	}
	if a.countFailure(c, failed); len(c.batch) > 1 {
		return nil
	}
	return failed
}

// limitRate pauses the replica. The changes stay in the window, also without a pin.
func (a *attempts) limitRate(c *call, failed *failure) {
	now := time.Now()
	a.policy.limitRate(c, failed.wait, now)
	until := a.policy.limitedUntil
	a.report.limitRate(until, now)
	if until.Sub(a.rateLimitLoggedUntil) >= logRateLimit {
		a.rateLimitLoggedUntil = until
		warnf("the worker %s is rate limited, and waits %.1f s: %s", a.options.Name, until.Sub(now).Seconds(), failed.text)
	}
	if !a.window.isPinned { // a window's changes are checked when they are returned
		a.endIfExpiring(c.batch[0], until.Sub(now))
	}
}

func (a *attempts) countFailure(c *call, failed *failure) {
	o, first, isFinal, now := a.options, c.batch[0], failed.isPermanent, time.Now()
	if isFinal {
		a.policy.failPermanently(c, now)
	} else {
		a.policy.fail(c, now)
	}
	if len(c.batch) > 1 {
		step := "splits"
		if first.retryAt.After(now) {
			step = "retries"
		}
		warnf("the worker %s %s a failed batch of %d: %s", o.Name, step, len(c.batch), failed.text)
		return
	}
	a.failedSeq = first.seq
	result := "failed"
	if isFinal {
		result = "failed permanently"
		a.report.failPermanently(a.number, first.seq, now)
	} else {
		o.State.failures.Add(1)
		a.report.fail(a.number, first.seq, first.key, failed.errorType, now)
	}
	warnf("attempt %d of the worker %s at message %d %s (%s): %s", first.attempts(), o.Name, first.seq, result, first.describe(), failed.text)
}

// mayStart checks again, because a barrier, a large payload or a note may have taken long.
func (a *attempts) mayStart(e *entry) bool {
	if time.Now().Before(a.policy.limitedUntil) {
		return false
	}
	if !a.window.isPinned { // a replica that stops still handles the message of its last pull
		return a.owns(e)
	}
	return e.isHeld && a.window.mayStart(time.Now())
}

func (a *attempts) owns(e *entry) bool { return e.isHeld && a.window.isLeased(time.Now()) }

// settle retries a change that has failed alone, here or on another replica, or gives up on it.
func (a *attempts) settle(e *entry, change Change, failed *failure) {
	isFinal := failed.isPermanent
	isLeaving := !isFinal && a.shouldLeave(e)
	if !e.isHeld {
		return
	}
	delay := max(time.Until(e.retryAt), 0)
	if isLeaving {
		a.rest(delay)
	}
	if isFinal || a.policy.givesUp(e, isLeaving) {
		if unedited, err := a.prepare(e); err == nil { // a shutdown may keep a large payload from being fetched
			unedited.Attempt = change.Attempt
			change = unedited
		}
		a.giveUp(e, change, failed)
		return
	}
	a.endIfExpiring(e, delay)
	if !a.window.isPinned {
		a.window.drain() // any replica may make the next attempt
	}
}

// endIfExpiring fails the replica if e expires within delay. JetStream counts an expired message as
// acknowledged, so nobody else would notice.
func (a *attempts) endIfExpiring(e *entry, delay time.Duration) {
	if time.Since(e.stored())+delay+time.Second >= a.group.stream().maxAge() {
		a.fail(workLost(fmt.Sprintf("message %d expires before its next attempt", e.seq)))
	}
}

// shouldLeave first waits for the other running calls, which may show that this replica works.
func (a *attempts) shouldLeave(e *entry) bool {
	calls := filtered(a.scheduler.running, func(c *call) bool { return !c.isAtBarrier })
	isUndecided := func(c *call) bool {
		return c.batch[0].isRunning() && time.Since(c.beganAt) < slowCall && slices.Contains(a.scheduler.running, c)
	}
	for a.policy.mayBeBroken(e, time.Now()) && a.standbys.areWaiting() {
		if !slices.ContainsFunc(calls, isUndecided) || !a.pause(settlePoll) {
			return a.policy.mayBeBroken(e, time.Now())
		}
	}
	return false
}

// rest leaves the changes to the standbys. delay is the failed change's backoff.
func (a *attempts) rest(delay time.Duration) {
	a.window.drain()
	if a.standbys.haveTurn() {
		return
	}
	rest := a.policy.rest(time.Now())
	if !a.window.isPinned { // JetStream holds the change back for that long
		rest += delay
	}
	a.standbys.giveTurn(rest)
	warnf("this replica of the worker %s has no recent success, and leaves the changes to the others for %.0f s",
		a.options.Name, rest.Seconds())
}

func (a *attempts) giveUp(e *entry, change Change, failed *failure) {
	for !a.owns(e) {
		if !e.isHeld || !a.pause(settlePoll) {
			return
		}
	}
	if onGiveUp := a.options.OnGiveUp; onGiveUp != nil {
		err := failed.err
		a.unlocked(func() { failed = <-callSafely(func() error { return onGiveUp(a.lasting, change, err) }) })
	}
	if failed == nil {
		a.report.giveUp(a.number, e.seq)
		e.state = entryDone
		return
	}
	giveUpError := ""
	if a.options.OnGiveUp != nil {
		giveUpError = failed.errorType
	}
	a.report.endWith(e.seq, giveUpError)
	e.retryAt = time.Now().Add(a.policy.backoff(e.attempts()))
	a.window.drain()
	a.fail(failed.err)
}

// dropSkipped drops the stuck changes that the consumer no longer has, and those to be skipped.
func (a *attempts) dropSkipped(state *consumerState) {
	gone := filtered(a.window.entries, func(e *entry) bool { return state.hasPassed(e) && a.isStuck(e) })
	for _, e := range gone {
		a.warnOfSkip(e)
	}
	if len(gone) > 0 { // each check needs a consumer, and a purge can remove a whole window
		a.window.remove(gone...)
		a.losses.checkReturned(gone[0].message)
	}
	a.skips = readSkips(state)
	for _, e := range a.window.entries {
		a.skipIfListed(e)
	}
}

func (a *attempts) skipIfListed(e *entry) {
	if e.isWaiting() && a.skips.has(e.message) {
		e.state = entryDone
		a.warnOfSkip(e)
	}
}

func (a *attempts) warnOfSkip(e *entry) {
	warnf("message %d of the worker %s was skipped by an operator or removed from the stream (%s)",
		e.seq, a.options.Name, e.describe())
}

func (a *attempts) isStuck(e *entry) bool {
	isAtBarrier := slices.ContainsFunc(a.active, func(c *call) bool { return c.isAtBarrier && c.batch[0] == e })
	return isAtBarrier || (e.failures > 0 && e.isWaiting())
}

// findSuspects examines a window that has just become complete.
func (a *attempts) findSuspects(state *consumerState) {
	count := markSuspects(a.window, state.config.Metadata, a.options.MaxAttempts, a.options.changesAtOnce())
	if count == 0 {
		return
	}
	if a.window.isPinned {
		warnf("replicas of the worker %s have died repeatedly with the same changes: %d of these now run alone, "+
			"to find the one that kills the process", a.options.Name, count)
	} else if harmless := a.window.bySeq[a.failedSeq]; harmless != nil {
		harmless.suspicion = unsuspected
	}
}

// trySuspect returns the failure of the handler, and the error of NATS.
func (a *attempts) trySuspect(c *call, changes []Change) (failed *failure, err error) {
	e, isPermitted := c.batch[0], true
	if e.suspicion == suspect {
		if isPermitted, err = a.note(suspectNote, e.stamp()); err != nil {
			return nil, err
		}
	}
	if !isPermitted { // without notes, only the deliveries of a lone change are evidence
		for _, each := range a.window.entries {
			each.suspicion = unsuspected
		}
		if e.attempts() >= a.options.MaxAttempts && !a.window.isPinned && a.options.OnGiveUp != nil {
			e.suspicion = culprit
		}
	}
	if e.suspicion == culprit {
		death := fmt.Errorf("the process died or froze during the last attempt at message %d (%s)", e.seq, e.describe())
		logErrorf("the worker %s gives up: %v", a.options.Name, death)
		a.report.fail(a.number, e.seq, e.key, "ProcessDied", time.Now())
		a.giveUp(e, changes[0], toFailure(death))
	} else {
		failed = a.try(c, changes)
	}
	_, err = a.note(suspectNote, "")
	if !e.isRunning() { // otherwise the lease was suspended
		e.suspicion = unsuspected
	}
	return failed, err
}

// note returns false if the user may not leave notes. A shutdown doesn't wait for an outage.
func (a *attempts) note(name, text string) (isPermitted bool, err error) {
	ctx, cancel := context.WithCancel(a.lasting)
	defer cancel()
	release := context.AfterFunc(a.running, func() { time.AfterFunc(slowCall, cancel) })
	defer release()
	a.unlocked(func() {
		err = a.group.retry(ctx, func(ctx context.Context, api *api) (err error) {
			isPermitted, err = a.group.consumers[a.number].note(ctx, api, name, func(*consumerState) string { return text })
			return err
		})
	})
	if ctx.Err() != nil {
		return true, nil
	}
	return isPermitted, err
}

// slowCalls returns the calls that have been running for that long, the oldest first.
func (a *attempts) slowCalls(longerThan time.Duration) []*call {
	beganBefore := time.Now().Add(-longerThan)
	return filtered(a.active, func(c *call) bool { return !c.isAtBarrier && c.beganAt.Before(beganBefore) })
}

func (a *attempts) hasSlowCall() bool { return len(a.slowCalls(slowCall)) > 0 }

// mayHang says whether a slow call has taken twice as long as any that has succeeded.
func (a *attempts) mayHang() bool { return len(a.slowCalls(max(slowCall, 2*a.longestSuccess))) > 0 }

func (a *attempts) warnIfSlow() {
	for _, c := range a.slowCalls(a.group.ackWait) {
		a.warnOnce(c, "")
	}
	if slow := a.slowCalls(slowCall); len(slow) > 0 && a.window.isPinned && a.window.mode != windowComplete {
		a.warnOnce(slow[0], ", and all other documents wait for this call")
	}
}

func (a *attempts) warnOnce(c *call, effect string) {
	if slices.Contains(c.warnings, effect) {
		return
	}
	c.warnings = append(c.warnings, effect)
	changes := c.batch[0].describe()
	if len(c.batch) > 1 {
		changes += fmt.Sprintf(", and %d more", len(c.batch)-1)
	}
	warnf("the handler of the worker %s has been running for %.0f s at message %d (%s)%s: Timeout can limit that",
		a.options.Name, time.Since(c.beganAt).Seconds(), c.batch[0].seq, changes, effect)
}
