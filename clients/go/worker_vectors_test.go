package mnc

import (
	"encoding/json"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go"
)

// workerVector has the steps of one replica in the seeded model of the Python client.
type workerVector struct {
	Name                string
	Window, Concurrency int
	BatchSize           int     `json:"batch_size"`
	MaxAttempts         int     `json:"max_attempts"`
	AckWait             seconds `json:"ack_wait_s"`
	RetryDelay          seconds `json:"retry_delay_s"`
	BatchWait           seconds `json:"batch_wait_s"`
	Steps               []json.RawMessage
}

type seconds float64

func (s seconds) duration() time.Duration { return time.Duration(math.Round(float64(s) * 1e9)) }
func (s seconds) time() time.Time         { return time.Unix(0, 0).Add(s.duration()) }

func TestWorkersDecideAsTheModelDoes(t *testing.T) {
	vectors := readVectors[workerVector](t, "workers")
	if len(vectors) == 0 {
		t.Fatal("there are no vectors")
	}
	for _, vector := range vectors {
		t.Run(vector.Name, func(t *testing.T) {
			r := newWorkerCore(t, vector)
			for number, step := range vector.Steps {
				var at seconds
				var name string
				var argument json.RawMessage
				var answer, state any
				r.unpack(step, &at, &name, &argument, &answer, &state)
				r.now = at.time()
				found, w := r.step(name, argument), r.window
				text, _ := json.Marshal([]any{found, []any{w.mode, w.pin, w.isLeased(r.now), w.mayStart(r.now)}})
				if !isClose(decode[any](t, text), []any{answer, state}) {
					t.Fatalf("step %d is %s, but has ended with %s", number, step, text)
				}
			}
		})
	}
}

// isClose compares JSON values. Times in a list may differ by less than a millisecond.
func isClose(found, wanted any) bool {
	switch wanted := wanted.(type) {
	case float64:
		number, isNumber := found.(float64)
		return isNumber && math.Abs(number-wanted) < 0.001
	case []any:
		list, isList := found.([]any)
		return isList && slices.EqualFunc(list, wanted, isClose)
	}
	return reflect.DeepEqual(found, wanted)
}

// workerCore is the counterpart of Core in generate/worker_model/core.py.
type workerCore struct {
	workerVector
	t         *testing.T
	now       time.Time
	window    *window
	policy    *policy
	scheduler *scheduler
	calls     []*call // in the order of their starts
}

func newWorkerCore(t *testing.T, v workerVector) *workerCore {
	p := newPolicy(v.RetryDelay.duration(), v.MaxAttempts)
	return &workerCore{
		workerVector: v, t: t, policy: p, window: newWindow(v.AckWait.duration(), v.Concurrency > 1),
		scheduler: &scheduler{policy: p, concurrency: v.Concurrency, batchWait: v.BatchWait.duration(), ackWait: v.AckWait.duration()},
	}
}

// unpack decodes the items of a JSON array into one target each.
func (r *workerCore) unpack(array []byte, targets ...any) {
	count := len(targets)
	if err := json.Unmarshal(array, &targets); err != nil || len(targets) != count {
		r.t.Fatalf("%s doesn't have the expected %d items: %v", array, count, err)
	}
}

func (r *workerCore) step(name string, argument []byte) any {
	switch w := r.window; name {
	case "pull":
		w.notePull(r.now)
	case "receive":
		r.receive(argument)
	case "confirm":
		return r.confirm(argument)
	case "examine":
		state := decode[*consumerState](r.t, argument)
		return []any{state.isRestarting, state.generation()}
	case "compare_streams":
		streams := decode[struct {
			Former, Now *streamState
			Seen        time.Time
		}](r.t, argument)
		last := lookAt(streams.Former)
		last.extend(streams.Seen)
		return last.compare(streams.Now)
	case "agree_to_pass":
		var seq int64
		var isPassed bool
		r.unpack(argument, &seq, &isPassed)
		end := w.bySeq[seq]
		end.isPassed = isPassed
		return []bool{w.waitsForFailure(end), w.isOvertaken(end), w.isSuperseded(end)}
	case "interrupt":
		w.interrupt()
	case "start":
		return r.start()
	case "succeed":
		c := r.calls[decode[int](r.t, argument)]
		r.policy.succeed(c, []*window{w})
		r.scheduler.end(c)
	case "fail":
		return r.fail(argument)
	case "limit_rate":
		limit := decode[struct {
			Call int
			Wait seconds `json:"wait_s"`
		}](r.t, argument)
		r.policy.limitRate(r.calls[limit.Call], limit.Wait.duration(), r.now)
		r.scheduler.end(r.calls[limit.Call])
	case "fail_permanently":
		c := r.calls[decode[int](r.t, argument)]
		if r.policy.failPermanently(c, r.now); len(c.batch) == 1 {
			c.batch[0].state = entryDone
		}
		r.scheduler.end(c)
		return len(c.batch) == 1
	case "acknowledge":
		seqs := seqsOf(w.nextAcknowledgements(r.now))
		slices.Sort(seqs)
		return seqs
	case "remove":
		for _, seq := range decode[[]int64](r.t, argument) {
			w.remove(w.bySeq[seq])
		}
	case "drain":
		w.drain()
	case "reclaim":
		return w.reclaim(r.now)
	case "hand_over":
		consumer := decode[struct {
			Metadata map[string]string
			Floor    int64
			Stops    bool
		}](r.t, argument)
		now := r.now
		if consumer.Stops {
			now = never
		}
		return toHandoverNote(w.clear(), consumer.Metadata, consumer.Floor, now)
	default:
		r.t.Fatalf("the step %s is unknown", name)
	}
	return nil
}

func (r *workerCore) receive(argument []byte) {
	var pin string
	metadata := &nats.MsgMetadata{Timestamp: time.Unix(0, 0)}
	e := &entry{message: &message{metadata: metadata}, receivedAt: r.now, maxBatch: 1}
	r.unpack(argument, &e.seq, &metadata.Sequence.Consumer, &metadata.NumDelivered, &e.key, &pin)
	e.key, e.orderKey, _ = strings.Cut(e.key, "/")
	if e.change.Operation = map[string]string{"<": beginBoundary, ">": endBoundary, "]": endBoundary}[e.key]; e.change.Operation != "" {
		e.key, e.isShared = "", e.key == "]"
	}
	e.reply, e.earlierDeliveries = &nats.Msg{Header: nats.Header{"Nats-Pin-Id": {pin}}}, e.deliveries()-1
	if e.key != "" {
		e.maxBatch = r.BatchSize
	}
	r.window.receive(e)
}

func (r *workerCore) confirm(argument []byte) any {
	read := decode[struct {
		State           json.RawMessage
		Metadata        map[string]string
		Missing         int
		Asked, Reported seconds
	}](r.t, argument)
	w, state := r.window, new(consumerState)
	r.unpack(read.State, &state.consumerSeq, &state.deliveredSeq, &state.acknowledgedSeq, &state.unacknowledged, &state.pin)
	if r.Window > 1 {
		state.config.PriorityGroups = []string{priorityGroup}
	}
	reading := &consumerReading{state, read.Missing, read.Asked.time(), read.Reported.time()}
	lacks, wasCollecting := w.lacksDeliveries(reading), w.mode == windowCollecting
	disowned, recalled := w.confirm(reading, r.now)
	if wasCollecting {
		inherit(w, read.Metadata)
	}
	if wasCollecting && w.mode == windowComplete {
		markSuspects(w, read.Metadata, r.MaxAttempts, r.Concurrency*r.BatchSize)
	}
	return map[string]any{"lacks": lacks, "disowned": seqsOf(disowned), "recalled": append([]int64{}, recalled...)}
}

func (r *workerCore) start() any {
	started := []any{}
	for _, c := range r.scheduler.start([]*window{r.window}, r.now) {
		r.calls = append(r.calls, c)
		started = append(started, []any{seqsOf(c.batch), c.role, c.batch[0].attempts(), c.batch[0].suspicion})
	}
	if r.scheduler.wakeAt.Equal(never) {
		return []any{started, nil}
	}
	return []any{started, r.scheduler.wakeAt.Sub(seconds(0).time()).Seconds()}
}

func (r *workerCore) fail(argument []byte) any {
	failure := decode[struct {
		Call    int
		Standby bool
	}](r.t, argument)
	c := r.calls[failure.Call]
	r.policy.fail(c, r.now)
	e, isAlone := c.batch[0], len(c.batch) == 1
	leaves := isAlone && failure.Standby && r.policy.mayBeBroken(e, r.now)
	givesUp := isAlone && r.policy.givesUp(e, leaves)
	if givesUp {
		e.state = entryDone
	}
	e.suspicion = unsuspected
	r.scheduler.end(c)
	var rest time.Duration
	if leaves {
		rest = r.policy.rest(r.now)
	}
	return map[string]any{"rest_s": rest.Seconds(), "gives_up": givesUp}
}
