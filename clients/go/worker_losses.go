// Checks whether suspected gaps are real, and reports the changes that a worker has missed.

package mnc

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

// A worker that retention has overtaken finds a new gap with every change.
const lossLogInterval = 10 * time.Second

// An outage must not hold up a shutdown for longer.
const returnCheckTimeout = 10 * time.Second

// lossWatch checks the suspected losses of all partitions. A partition with one starts no handler.
// It has its own goroutine, and takes the replica's mutex only to look at the partitions.
type lossWatch struct {
	*replica
	// The last missed event of each collection, because several checks can reveal one loss.
	reported       map[string]int64
	tailReportedAt time.Time // by the server's clock

	reporting sync.Mutex // guards loggedAt, and keeps calls of OnLost from overlapping
	loggedAt  time.Time
}

// run returns the error of OnLost. The next start then suspects that loss again.
func (w *lossWatch) run(ctx context.Context) error {
	for lookedAt := time.Now(); ; {
		for _, suspected := range w.suspectedLosses() {
			if err := w.resolve(ctx, suspected); err != nil {
				return err
			}
			w.dismiss(suspected)
		}
		w.wakeAll()
		if w.lossAlarm.wait(ctx, w.group.interval()); ctx.Err() != nil {
			return nil
		}
		if time.Since(lookedAt) >= w.group.interval() {
			lookedAt = time.Now()
			if err := w.checkSlowest(ctx); err != nil {
				return err
			}
		}
	}
}

func (w *lossWatch) suspectedLosses() (all []suspectedLoss) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range w.partitions {
		for _, suspected := range p.progress.suspectedLosses {
			if !slices.Contains(all, suspected) {
				all = append(all, suspected)
			}
		}
	}
	return all
}

func (w *lossWatch) dismiss(resolved suspectedLoss) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range w.partitions {
		p.progress.suspectedLosses = slices.DeleteFunc(p.progress.suspectedLosses, func(it suspectedLoss) bool { return it == resolved })
	}
}

// slowest returns nil if no partition has a backlog.
func (w *lossWatch) slowest() (consumer *durable, seq int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range w.partitions {
		if p.progress.backlog > 0 && (consumer == nil || p.progress.seq < seq) {
			consumer, seq = p.consumer, p.progress.seq
		}
	}
	return consumer, seq
}

// checkSlowest looks for a limit that removes events as fast as they arrive: no backlog shrinks then.
func (w *lossWatch) checkSlowest(ctx context.Context) error {
	consumer, seq := w.slowest()
	if consumer == nil {
		return nil
	}
	var state *consumerState
	var stream *streamState
	err := w.group.retry(ctx, func(ctx context.Context, a *api) (err error) {
		if state, err = consumer.read(ctx, a); err == nil {
			stream, err = a.streamState(ctx, "")
		}
		return err
	})
	if err != nil || state.undelivered == 0 {
		return err
	}
	// The check needs consumers, so skip it far from the limits. Markers don't expire, so the
	// stream's first message says nothing about the limit on age.
	if seq = max(seq, state.deliveredSeq); stream.State.FirstSeq <= seq && !w.hasOldBacklog(stream) {
		return nil
	}
	return w.resolve(ctx, suspectedLoss{kind: lossGap, seq: seq})
}

func (w *lossWatch) hasOldBacklog(stream *streamState) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.ContainsFunc(w.partitions, func(p *partition) bool {
		age := stream.Now.Sub(time.Unix(0, p.progress.lastNs))
		return p.progress.backlog > 0 && p.progress.lastNs > 0 && age >= stream.maxAge()/2
	})
}

func (w *lossWatch) resolve(ctx context.Context, suspected suspectedLoss) error {
	if w.group.stream().removesSingleMessages() { // then gaps are normal
		return nil
	}
	var problem string
	err := w.group.retry(ctx, func(ctx context.Context, a *api) (err error) {
		switch suspected.kind {
		case lossLink:
			problem = w.describeGaps(suspected.seq, suspected.link)
		case lossTail:
			problem, err = w.checkTail(ctx, a, suspected)
		default:
			problem, err = w.checkGap(ctx, a, suspected)
		}
		return err
	})
	if problem == "" {
		return err
	}
	return w.report(problem)
}

// checkReturned reports, in the background, if the replica has given back messages that the stream
// has removed meanwhile.
func (w *lossWatch) checkReturned(oldest *message) {
	if w.group.stream().removesSingleMessages() {
		return
	}
	w.calls.Go(func() {
		ctx, cancel := context.WithTimeout(w.lasting, returnCheckTimeout)
		defer cancel()
		var found *message
		err := w.group.retry(ctx, func(ctx context.Context, a *api) (err error) {
			found, err = a.firstAfter(ctx, oldest.Subject(), oldest.seq-1)
			return err
		})
		if err == nil && (found == nil || found.seq != oldest.seq) {
			w.guard(w.report(fmt.Sprintf("events from sequence %d on were removed unhandled", oldest.seq)))
		} else if ctx.Err() == nil {
			w.guard(err)
		}
	})
}

// report returns the error of OnLost.
func (w *lossWatch) report(problem string) error {
	w.reporting.Lock()
	defer w.reporting.Unlock()
	loss := workLost("the worker " + w.options.Name + " may have missed changes: " + problem)
	w.options.State.losses.Add(1)
	if time.Since(w.loggedAt) >= lossLogInterval {
		w.loggedAt = time.Now()
		logErrorf("ErrChangesLost: %v", loss)
	}
	if w.options.OnLost == nil {
		return nil
	}
	if failed := <-callSafely(func() error { return w.options.OnLost(w.lasting, loss) }); failed != nil {
		return failed.err
	}
	return nil
}

// describeGaps omits the gaps that were already reported.
func (w *lossWatch) describeGaps(seq int64, links ...link) string {
	var gaps []string
	for _, l := range links {
		if l.previous > w.reported[l.events] {
			w.reported[l.events] = l.previous
			gaps = append(gaps, fmt.Sprintf("events on %s were removed between sequence %d and %d", l.events, seq+1, l.previous))
		}
	}
	return strings.Join(gaps, "; ")
}

func (w *lossWatch) checkGap(ctx context.Context, a *api, suspected suspectedLoss) (string, error) {
	var links []link
	for _, name := range w.options.selection.names {
		l, err := a.linkAfter(ctx, name, suspected.seq)
		if err != nil {
			return "", err
		}
		links = append(links, l)
	}
	state, err := a.streamState(ctx, "")
	if err != nil {
		return "", err
	}
	lacksLinks := w.options.selection.hasGlobs || slices.Contains(links, link{})
	if lacksLinks && (suspected.kind == lossBacklog || !state.hasMarkers()) {
		links = append(links, link{w.group.allEvents(), state.State.FirstSeq - 1})
	}
	isIgnored := func(l link) bool {
		return l.previous <= suspected.seq || (suspected.kind != lossBacklog && l.previous <= w.group.preexistingSeq)
	}
	return w.describeGaps(suspected.seq, slices.DeleteFunc(links, isIgnored)...), nil
}

// linkAfter returns the link of the collection's first event after seq, or else of its marker.
func (a *api) linkAfter(ctx context.Context, collection string, seq int64) (link, error) {
	marker, err := a.findPublication(ctx, toName(collection))
	if marker == nil {
		return link{}, err
	}
	if marker.link.previous <= seq {
		return marker.link, nil
	}
	event, err := a.firstAfter(ctx, marker.link.events, seq)
	if event == nil {
		return marker.link, err
	}
	return linkOf(event, a.stream), nil
}

// checkTail looks for newer messages under sequence numbers that the consumer has passed.
func (w *lossWatch) checkTail(ctx context.Context, a *api, suspected suspectedLoss) (string, error) {
	stored := time.Unix(0, suspected.storedNs)
	if stored.Before(w.tailReportedAt) {
		return "", nil
	}
	state, err := a.streamState(ctx, "")
	if err != nil {
		return "", err
	}
	after := stored.Truncate(time.Millisecond).Add(time.Millisecond).UTC()
	start := jetstream.ConsumerConfig{DeliverPolicy: jetstream.DeliverByStartTimePolicy, OptStartTime: &after, HeadersOnly: true}
	var found []*message
	for subject := range strings.FieldsSeq(strings.Replace(w.group.partitions.pattern, "{partition}", "*", 1)) {
		event, err := a.find(ctx, w.group.asPermitted(subject), state, start)
		if err != nil {
			return "", err
		}
		found = append(found, event)
	}
	// Some servers, such as 2.12.1, search too far by time if markers have left gaps.
	for _, name := range w.options.selection.names {
		var event *message
		l, err := a.linkAfter(ctx, name, suspected.seq)
		if err == nil && l.previous > 0 {
			event, err = a.firstAfter(ctx, l.events, l.previous-1)
		}
		if err != nil {
			return "", err
		}
		found = append(found, event)
	}
	isReused := func(event *message) bool {
		return event != nil && event.seq <= suspected.seq && event.stored().After(stored)
	}
	if state.State.LastSeq >= suspected.seq && !slices.ContainsFunc(found, isReused) {
		return "", nil
	}
	w.tailReportedAt = state.Now
	return fmt.Sprintf("the stream lost acknowledged messages, and the consumer skips the new ones up to sequence %d", suspected.seq), nil
}
