// A message in a replica's window, and what has been tried with it.

package mnc

import (
	"cmp"
	"fmt"
	"time"
)

type entryState int

const (
	entryWaiting entryState = iota
	entryRunning
	entryFailed // until the replica has decided what follows
	entryDone
)

const beginBoundary, endBoundary = "snapshotBegin", "snapshotEnd"

type role string

const (
	roleNew   role = "new"   // the change is untried
	rolePart  role = "part"  // it has failed, and may be part of a batch
	roleRetry role = "retry" // it must be retried alone
)

type suspicion string

const (
	unsuspected suspicion = ""
	suspect     suspicion = "suspect" // the change may have killed a replica
	culprit     suspicion = "culprit" // the change has killed a replica while it ran alone
)

// entry is an unacknowledged message that this replica holds.
type entry struct {
	*message          // the latest delivery to this replica
	change            Change
	collection        string // empty unless the worker has selected it
	key               string // changes with the same key stay in order; a barrier, such as a drop, has none
	boundary          string // snapshotBegin or snapshotEnd, if the window lets other changes pass each other
	orderKey          string // a second key, from OrderBy or the header Mnc-Key; empty if there is none
	receivedAt        time.Time
	earlierDeliveries int  // how often the message had been delivered when it entered the window
	maxBatch          int  // the worker's batch size, or 1 for a change that always comes alone
	isShared          bool // whether every partition receives the message

	state        entryState
	isPassed     bool     // whether the partitions have agreed that later changes may pass this shared snapshot's end
	isHeld       bool     // whether the entry is still in its window
	wasStarted   bool     // whether a handler has had the change, and may have modified it
	orderFailure *failure // that of OrderBy; every attempt fails with it
	retryAt      time.Time
	splitSize    int // the size to which failures have cut the change's batch; 0 if they haven't
	batchRetries int // how often the change's batch has failed without being split
	failures     int // how often the change has failed alone, on any replica
	crashes      int // how many replicas have received the change, and neither answered nor handed it over
	suspicion    suspicion
	// The size to which a PermanentError has cut the change's batch; 0 if none has. Unlike splitSize, it
	// leaves the role as it is, so the halves wait for no pause.
	searchSize int
}

// isAmong says whether the change has one of the keys that addTo has collected.
func (e *entry) isAmong(keys map[string]bool) bool {
	return keys[e.key] || (e.orderKey != "" && keys[e.orderKey])
}

func (e *entry) addTo(keys map[string]bool) {
	keys[e.key] = true
	if e.orderKey != "" {
		keys[e.orderKey] = true
	}
}

// stamp names the message in a note, also if a restored stream reuses sequence numbers.
func (e *entry) stamp() string { return fmt.Sprint(e.seq, e.stored().UnixNano()) }

// attempts says how often the change may have been tried. A crash may have been another change's.
func (e *entry) attempts() int { return e.failures + e.crashes }

func (e *entry) role() role {
	switch {
	case e.failures > 0 && e.batchLimit() == 1:
		return roleRetry
	case e.failures > 0 || e.splitSize > 0 || e.batchRetries > 0:
		return rolePart
	}
	return roleNew
}

// isRetriedWhole says whether the change's batch has failed, and hasn't been split.
func (e *entry) isRetriedWhole() bool { return e.batchRetries > 0 && e.splitSize == 0 }

func (e *entry) isSuspected() bool { return e.suspicion != unsuspected }
func (e *entry) isWaiting() bool   { return e.state == entryWaiting }
func (e *entry) isRunning() bool   { return e.state == entryRunning }

// batchLimit is the largest batch that may contain the change.
func (e *entry) batchLimit() int {
	if e.isSuspected() {
		return 1
	}
	return min(cmp.Or(e.splitSize, e.maxBatch), cmp.Or(e.searchSize, e.maxBatch))
}

func (e *entry) describe() string {
	text := cmp.Or(e.change.Operation, "change") + " in " + e.collection
	if e.change.Key != "" {
		text += ", document " + e.change.Key
	}
	return text
}

func inStreamOrder(a, b *entry) int { return cmp.Compare(a.seq, b.seq) }

func seqsOf(entries []*entry) []int64 {
	seqs := make([]int64, len(entries))
	for index, e := range entries {
		seqs[index] = e.seq
	}
	return seqs
}

// filtered returns a new slice with the items that match.
func filtered[T any](items []T, matches func(T) bool) (found []T) {
	for _, item := range items {
		if matches(item) {
			found = append(found, item)
		}
	}
	return found
}
