// Decides what a replica reports to operators, in the note mnc.report. Pure.
//
// A consumer's counters don't say which change of a window fails, or whether the change is to blame.
// `mnc workers skip` trusts this note, so it follows three rules:
//
//  1. A change is failing once it has failed alone for 15 seconds, or has ended the worker.
//  2. Another call's success excuses a change, because an outage may have ended. If the change then
//     fails again, it is blamed, and only the end of an outage excuses it.
//  3. All calls fail if two documents that aren't blamed have failed since the last success.

package mnc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	reportNote    = "mnc.report"
	reportRenewal = 30 * time.Second
	// mnc waits for a minute anyway, so a shorter time limit isn't worth a write.
	minReportedLimit         = 30 * time.Second
	maxListed, maxTypeLength = 50, 40
)

var (
	notInTypeName = regexp.MustCompile(`[^\w.]`)
	notedGivenUp  = regexp.MustCompile(`given_up=(\d{1,15})`)
)

// reportView is one partition, as its consumer and this replica see it.
type reportView struct {
	partition, unacknowledged     int
	note, serverTime, pin, ownPin string
	deliveries, floorSeq          int64
	ownDelivery                   int64            // the number of the last delivery to this replica
	held                          map[int64]*entry // the unacknowledged messages; nil unless this replica has them all
	slow                          []int64          // the first message and the size of the oldest call that has outlasted report.slow
}

type failedChange struct {
	partition int
	dueAt     time.Time
	successes int64 // the replica's successes before the change's latest failure
	errorType string
	isBlamed  bool
}

// report is what one replica knows about the calls of all its partitions.
type report struct {
	interval, slow, limit time.Duration

	failures   map[int64]*failedChange
	successes  int64
	failedKeys map[string]bool
	givenUp    map[int]int64 // by partition, since its last note
	writtenAt  map[int]time.Time
}

// newReport takes as limit how long a change may wait for its batch and for its call.
func newReport(ackWait, limit time.Duration) *report {
	return &report{
		interval: min(ackWait, reportRenewal) / 6, slow: max(ackWait, limit), limit: limit,
		failures: map[int64]*failedChange{}, failedKeys: map[string]bool{},
		givenUp: map[int]int64{}, writtenAt: map[int]time.Time{},
	}
}

func (r *report) allFail() bool { return len(r.failedKeys) > 1 }

func (r *report) succeed(seqs []int64) {
	for _, seq := range seqs {
		delete(r.failures, seq)
	}
	if r.allFail() {
		for _, f := range r.failures {
			f.isBlamed = false
		}
	}
	r.successes++
	clear(r.failedKeys)
}

// fail counts the failure of a change that has run alone.
func (r *report) fail(partition int, seq int64, key, errorType string, now time.Time) {
	f := cmp.Or(r.failures[seq], &failedChange{partition: partition, dueAt: now.Add(3 * r.interval), successes: r.successes})
	r.failures[seq] = f
	f.isBlamed = f.isBlamed || f.successes < r.successes
	name := notInTypeName.ReplaceAllString(errorType, "")
	f.successes, f.errorType = r.successes, cmp.Or(name[:min(len(name), maxTypeLength)], "Error")
	if !f.isBlamed && !r.allFail() {
		r.failedKeys[key] = true
	}
}

func (r *report) giveUp(partition int, seq int64) {
	delete(r.failures, seq)
	r.givenUp[partition]++
}

// endWith reports a failed change at once, because it ends the worker.
func (r *report) endWith(seq int64) {
	if f := r.failures[seq]; f != nil {
		f.dueAt = time.Time{}
	}
}

// renew makes the next note count the deliveries again, so that it outlasts this replica.
func (r *report) renew(partition int) { delete(r.writtenAt, partition) }

func (r *report) isDue(v reportView, now time.Time) bool { return r.compose(v, now) != v.note }

// takeNote returns the note to store. If the write fails, its given-up changes stay uncounted.
func (r *report) takeNote(v reportView, now time.Time) string {
	note := r.compose(v, now)
	if note != v.note {
		r.givenUp[v.partition], r.writtenAt[v.partition] = 0, now
	}
	return note
}

func (r *report) compose(v reportView, now time.Time) string {
	r.forgetSettled(v)
	givenUp := r.givenUp[v.partition]
	// An update replaces all notes, so stay out of the way of the replica that has the changes.
	isOwner := v.ownDelivery >= v.deliveries || (v.pin != "" && v.pin == v.ownPin)
	if !isOwner && (givenUp == 0 || v.unacknowledged > 0) {
		return v.note
	}
	if match := notedGivenUp.FindStringSubmatch(v.note); match != nil {
		earlier, _ := strconv.ParseInt(match[1], 10, 64)
		givenUp += earlier
	}
	var words []string
	if r.limit > minReportedLimit {
		words = append(words, fmt.Sprintf("limit=%.0f", math.Ceil(r.limit.Seconds())))
	}
	if givenUp > 0 {
		words = append(words, fmt.Sprintf("given_up=%d", givenUp))
	}
	trouble := r.trouble(v, now)
	if len(trouble) == 0 {
		return strings.Join(words, " ")
	}
	text := strings.Join(append(words, trouble...), " ") + " pin=" + v.pin + " at="
	if now.Before(r.writtenAt[v.partition].Add(reportRenewal)) && strings.HasPrefix(v.note, text) {
		return v.note
	}
	return fmt.Sprintf("%s%s deliveries=%d", text, v.serverTime, v.deliveries)
}

func (r *report) forgetSettled(v reportView) {
	maps.DeleteFunc(r.failures, func(seq int64, f *failedChange) bool {
		return f.partition == v.partition && (seq <= v.floorSeq || (v.held != nil && v.held[seq] == nil))
	})
}

func (r *report) trouble(v reportView, now time.Time) (words []string) {
	var unsureSeq int64
	for _, seq := range slices.Sorted(maps.Keys(r.failures)) {
		f := r.failures[seq]
		if f.partition == v.partition && !f.dueAt.After(now) && (f.isBlamed || f.successes == r.successes) {
			words = append(words, fmt.Sprintf("%d=%s", seq, f.errorType))
			if !f.isBlamed {
				unsureSeq = seq
			}
		}
	}
	if more := len(words) - maxListed; more > 0 {
		words = append(words[:maxListed], fmt.Sprintf("more=%d", more))
	}
	if len(words) > 0 && r.allFail() {
		words = append(words, "all_fail=1")
	} else if unsureSeq > 0 {
		words = append(words, fmt.Sprintf("unsure=%d", unsureSeq))
	}
	if v.slow != nil {
		words = append(words, fmt.Sprintf("slow=%d batch=%d", v.slow[0], v.slow[1]))
	}
	return words
}

// errorType names the type of an error, without the wrappers of fmt.Errorf.
func errorType(err error) string {
	if network := new(net.OpError); errors.As(err, &network) {
		return "net.OpError"
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return "context.DeadlineExceeded"
	}
	name := fmt.Sprintf("%T", err)
	if name == "*fmt.wrapError" {
		return errorType(errors.Unwrap(err))
	}
	return name
}
