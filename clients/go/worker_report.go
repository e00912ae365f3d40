// Decides what a replica reports to operators, in the note mnc.report. Pure.
//
// A consumer's counters don't say which changes of a window fail. The note states four facts, and
// leaves it to the operator whether the changes or their destination are at fault:
//
//  1. A change is failing from 15 seconds after it has first failed alone, until it is settled.
//  2. It is overtaken if another call has succeeded between two of its failures.
//  3. The replica is idle if no call has succeeded for 15 seconds. All calls fail if two documents
//     that aren't overtaken have also failed since the last success.
//  4. It is rate limited once its pauses span 15 seconds, and until it has had none for as long.

package mnc

import (
	"cmp"
	"fmt"
	"maps"
	"math"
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
	notedFailure  = regexp.MustCompile(`\bw?(\d+)=(\S+)`)
	notedGivenUp  = regexp.MustCompile(`given_up=(\d{1,15})`)
)

// reportView is one partition, as its consumer and this replica see it.
type reportView struct {
	partition, unacknowledged     int
	note, serverTime, pin, ownPin string
	deliveries, ackFloorSeq       int64
	ownDelivery                   int64            // the number of the last delivery to this replica
	held                          map[int64]*entry // the unacknowledged messages; nil unless this replica has them all
	slow                          []int64          // the first message and the size of the oldest call that has outlasted report.slow
	barrier                       string           // the operation of the oldest change that no other may pass; empty if there is none
}

type failedChange struct {
	partition   int
	dueAt       time.Time
	successes   int64 // the replica's successes before the change's latest failure; the maximum if that was elsewhere
	errorType   string
	isOvertaken bool
}

// report is what one replica knows about the calls of all its partitions.
type report struct {
	interval, slow, limit time.Duration

	failures    map[int64]*failedChange
	successes   int64
	idleFrom    time.Time
	hasEnded    bool
	giveUpError string
	failedKeys  map[string]bool
	givenUp     map[int]int64 // by partition, since its last note
	writtenAt   map[int]time.Time

	limitedFrom, limitedUntil time.Time
}

// newReport takes as limit how long a change may wait for its batch and for its call.
func newReport(ackWait, limit time.Duration) *report {
	return &report{
		interval: min(ackWait, reportRenewal) / 6, slow: max(ackWait, limit), limit: limit,
		failures: map[int64]*failedChange{}, failedKeys: map[string]bool{},
		givenUp: map[int]int64{}, writtenAt: map[int]time.Time{},
	}
}

func (r *report) lasting() time.Duration { return 3 * r.interval }

func (r *report) allFail(now time.Time) bool {
	return len(r.failedKeys) > 1 && (r.hasEnded || !now.Before(r.idleFrom))
}

func toWord(name string) string {
	name = notInTypeName.ReplaceAllString(name, "")
	return name[:min(len(name), maxTypeLength)]
}

func (r *report) succeed(seqs []int64, now time.Time) {
	for _, seq := range seqs {
		delete(r.failures, seq)
	}
	if r.allFail(now) {
		for _, f := range r.failures {
			f.isOvertaken = false // that was before the outage
		}
	}
	r.successes, r.idleFrom = r.successes+1, now.Add(r.lasting())
	clear(r.failedKeys)
}

// fail counts the failure of a change that has run alone.
func (r *report) fail(partition int, seq int64, key, errorType string, now time.Time) {
	f := cmp.Or(r.failures[seq], &failedChange{partition: partition, dueAt: now.Add(r.lasting()), successes: r.successes})
	r.failures[seq] = f
	f.isOvertaken = f.isOvertaken || f.successes < r.successes
	f.successes, f.errorType = r.successes, cmp.Or(toWord(errorType), "Error")
	if !f.isOvertaken && len(r.failedKeys) < 2 {
		r.failedKeys[key] = true
	}
}

// failPermanently counts a failure that is known to be the change's own, as if it had been overtaken.
func (r *report) failPermanently(partition int, seq int64, now time.Time) {
	r.failures[seq] = &failedChange{
		partition: partition, dueAt: now.Add(r.lasting()), successes: r.successes, errorType: "PermanentError", isOvertaken: true,
	}
}

// limitRate counts a pause for a rate limit.
func (r *report) limitRate(until, now time.Time) {
	if now.Sub(r.limitedUntil) >= r.lasting() {
		r.limitedFrom = now
	}
	r.limitedUntil = until
}

func (r *report) isRateLimited(now time.Time) bool {
	return r.limitedUntil.Sub(r.limitedFrom) >= r.lasting() && now.Sub(r.limitedUntil) < r.lasting()
}

// inherit keeps counting the changes that the previous replica has reported.
func (r *report) inherit(partition int, failedSeqs []int64, note string) {
	listed := map[string]string{}
	for _, match := range notedFailure.FindAllStringSubmatch(note, -1) {
		listed[match[1]] = match[2]
	}
	for _, seq := range failedSeqs {
		name := listed[strconv.FormatInt(seq, 10)]
		if r.failures[seq] == nil && (name != "" || strings.Contains(note, " more=")) {
			r.failures[seq] = &failedChange{partition: partition, successes: math.MaxInt64, errorType: cmp.Or(name, "unknown")}
		}
	}
}

func (r *report) giveUp(partition int, seq int64) {
	delete(r.failures, seq)
	r.givenUp[partition]++
}

// endWith reports at once a change that ends the worker, and the type of OnGiveUp's error.
func (r *report) endWith(seq int64, giveUpError string) {
	r.hasEnded, r.giveUpError = true, toWord(giveUpError)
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
		if isTakingOver := v.pin != "" && v.unacknowledged > 0 && v.held == nil; isTakingOver && r.givenUp[v.partition] == 0 {
			return v.note
		}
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
		return f.partition == v.partition && (seq <= v.ackFloorSeq || (v.held != nil && v.held[seq] == nil))
	})
}

func (r *report) trouble(v reportView, now time.Time) (words []string) {
	due := filtered(slices.Sorted(maps.Keys(r.failures)), func(seq int64) bool { return !r.failures[seq].dueAt.After(now) })
	if own := filtered(due, func(seq int64) bool { return r.failures[seq].partition == v.partition }); len(own) > 0 {
		words = r.failing(own, now)
	}
	if v.slow != nil {
		words = append(words, fmt.Sprintf("slow=%d batch=%d", v.slow[0], v.slow[1]))
	}
	if r.isRateLimited(now) && v.unacknowledged > 0 && v.held != nil {
		words = append(words, "rate_limited=1")
	}
	if v.barrier != "" && (len(due) > 0 || v.slow != nil) {
		words = append(words, "barrier="+toWord(v.barrier))
	}
	return words
}

func (r *report) failing(seqs []int64, now time.Time) (words []string) {
	var unsureSeq int64
	isIdle := !now.Before(r.idleFrom)
	for _, seq := range seqs[:min(len(seqs), maxListed)] {
		f, prefix := r.failures[seq], "w"
		if f.isOvertaken {
			prefix = ""
		} else if f.successes == r.successes && (isIdle || r.hasEnded) {
			prefix, unsureSeq = "", seq
		}
		words = append(words, fmt.Sprintf("%s%d=%s", prefix, seq, f.errorType))
	}
	if more := len(seqs) - maxListed; more > 0 {
		words = append(words, fmt.Sprintf("more=%d", more))
	}
	if r.allFail(now) {
		words = append(words, "all_fail=1")
	} else if unsureSeq > 0 {
		words = append(words, fmt.Sprintf("unsure=%d", unsureSeq))
	}
	if r.giveUpError != "" {
		words = append(words, "on_give_up="+r.giveUpError)
	}
	if isIdle {
		return append(words, "idle=1")
	}
	return append(words, "idle=0")
}
