// Carries each change's attempts from one replica to the next, in the consumer's metadata. No I/O.
//
// JetStream only counts deliveries, which a deploy raises just as a crash does. So a replica that
// returns messages leaves a note, such as "7-950:2 12=3+4": two deliveries of the messages 7 to 950
// have ended in a handover, and message 12 has failed three times and has four seconds of backoff
// left. The counts only grow, so the highest applies. A delivery that the note doesn't explain has
// ended in a crash.
//
// A change that kills the process shares its crashes with the whole window. So a suspect runs alone,
// while a second note names it. A replica that finds that note knows the culprit.

package mnc

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"
)

const (
	handoverNote, suspectNote        = "mnc.handover", "mnc.suspect"
	maxNotedRanges, maxNotedFailures = 50, 1000
	rangeFormat, failuresFormat      = "%d-%d:%d", "%d=%d+%d"
)

type handoverRange struct {
	firstSeq, lastSeq int64
	handovers         int
}

type notedFailures struct{ times, waitSeconds int }

func parseHandoverNote(metadata map[string]string) (ranges []handoverRange, failures map[int64]notedFailures) {
	failures = map[int64]notedFailures{}
	for field := range strings.FieldsSeq(metadata[handoverNote]) {
		var seq, lastSeq int64
		var count, waitSeconds int
		if _, err := fmt.Sscanf(field, rangeFormat, &seq, &lastSeq, &count); err == nil {
			ranges = append(ranges, handoverRange{seq, lastSeq, count})
		} else if found, _ := fmt.Sscanf(field, failuresFormat, &seq, &count, &waitSeconds); found >= 2 {
			failures[seq] = notedFailures{count, waitSeconds}
		}
	}
	return ranges, failures
}

// inherit gives the entries of a window that is being collected their earlier attempts.
func inherit(w *window, metadata map[string]string) {
	ranges, failures := parseHandoverNote(metadata)
	for _, e := range w.entries {
		if e.earlierDeliveries == 0 {
			continue
		}
		handovers := 0
		for _, r := range ranges {
			if r.firstSeq <= e.seq && e.seq <= r.lastSeq {
				handovers = max(handovers, r.handovers)
			}
		}
		if unexplained := max(e.earlierDeliveries-handovers, 0); w.isPinned {
			e.crashes, e.failures = unexplained, failures[e.seq].times
		} else { // without a window, each failure is a redelivery, and leaves no note
			e.crashes, e.failures = 0, failures[e.seq].times+unexplained
		}
		e.splitSize, e.retryAt = min(e.failures, 1), time.Time{}
		if wait := time.Duration(failures[e.seq].waitSeconds) * time.Second; wait > 0 && w.isPinned {
			e.retryAt = e.receivedAt.Add(wait)
		}
		if e.failures > 0 {
			w.noteFailure(e)
		}
	}
}

// toHandoverNote returns the note for returning these entries, with what still applies of the previous one.
// At a shutdown, now is never: that ends every backoff, because a deploy may bring the fix.
func toHandoverNote(entries []*entry, metadata map[string]string, acknowledgedSeq int64, now time.Time) string {
	earlier, failures := parseHandoverNote(metadata)
	var ranges []handoverRange
	for _, e := range slices.SortedFunc(slices.Values(entries), inStreamOrder) {
		handovers := max(e.deliveries()-e.crashes, 0)
		if last := len(ranges) - 1; last >= 0 && ranges[last].handovers == handovers {
			ranges[last].lastSeq = e.seq
		} else {
			ranges = append(ranges, handoverRange{e.seq, e.seq, handovers})
		}
		if e.failures >= max(failures[e.seq].times, 1) {
			failures[e.seq] = notedFailures{e.failures, int(math.Ceil(max(e.retryAt.Sub(now), 0).Seconds()))}
		}
	}
	var spans, counts []string
	for _, r := range append(ranges, earlier...) {
		if r.lastSeq > acknowledgedSeq && len(spans) < maxNotedRanges {
			spans = append(spans, fmt.Sprintf(rangeFormat, r.firstSeq, r.lastSeq, r.handovers))
		}
	}
	for _, seq := range slices.Sorted(maps.Keys(failures)) {
		if f := failures[seq]; seq > acknowledgedSeq && len(counts) < maxNotedFailures {
			counts = append(counts, strings.TrimSuffix(fmt.Sprintf(failuresFormat, seq, f.times, f.waitSeconds), "+0"))
		}
	}
	return strings.Join(append(spans, counts...), " ")
}

// markSuspects examines a window that has just become complete, and returns the number of suspects.
func markSuspects(w *window, metadata map[string]string, maxAttempts, changesAtOnce int) (count int) {
	if maxAttempts == 0 {
		return 0
	}
	waiting := filtered(w.entries, (*entry).isWaiting)
	for _, e := range waiting {
		if e.stamp() == metadata[suspectNote] {
			e.suspicion = culprit
			return 0
		}
	}
	// A progress note proves a graceful stop, even if the handover note couldn't be written in time.
	var stoppedAt int64
	_, err := fmt.Sscan(metadata[progressNote], &stoppedAt)
	if err == nil && slices.ContainsFunc(waiting, func(e *entry) bool { return e.consumerSeq() <= stoppedAt+1 }) {
		return 0
	}
	for _, e := range waiting {
		isRepeated := e.crashes > 1 // one crash is usually no change's fault
		if !w.isPinned {
			isRepeated = e.failures > 0 // without a window, a crash looks like a failure
		}
		if isRepeated && e.attempts()+1 >= maxAttempts && count < changesAtOnce {
			e.suspicion = suspect
			count++
		}
	}
	return count
}
