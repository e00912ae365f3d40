// What an application can find out about its replica of a worker.

package mnc

import (
	"cmp"
	"sync"
	"sync/atomic"
)

// WorkerPhase is a stage in the life of a replica.
type WorkerPhase string

const (
	WorkerStarting     WorkerPhase = "starting"     // it hasn't found the stream yet
	WorkerRunning      WorkerPhase = "running"      // it handles changes, or is prepared to
	WorkerDisconnected WorkerPhase = "disconnected" // it is waiting for NATS
	WorkerStopped      WorkerPhase = "stopped"      // it has shut down
	WorkerFailed       WorkerPhase = "failed"       // it has ended with an error
)

// WorkerState answers a readiness probe. Set Worker.State to new(WorkerState), and call the methods
// from any goroutine.
type WorkerState struct {
	failures, losses atomic.Int64

	mu    sync.Mutex
	phase WorkerPhase
	err   error
}

// IsReady says whether the phase is WorkerRunning.
func (s *WorkerState) IsReady() bool { return s.Phase() == WorkerRunning }

// Phase returns the current phase, which is WorkerStarting before the worker runs.
func (s *WorkerState) Phase() WorkerPhase {
	s.mu.Lock()
	defer s.mu.Unlock()
	return cmp.Or(s.phase, WorkerStarting)
}

// Err returns why the worker has failed, or nil.
func (s *WorkerState) Err() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// Failures returns how many attempts have failed on this replica since the last one succeeded.
func (s *WorkerState) Failures() int { return int(s.failures.Load()) }

// Losses returns how often this replica has noticed missed changes.
func (s *WorkerState) Losses() int { return int(s.losses.Load()) }

func (s *WorkerState) enter(phase WorkerPhase, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.phase, s.err = phase, err
}
