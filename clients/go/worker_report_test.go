package mnc

import (
	"encoding/json"
	"testing"
)

// reportVector is a scenario of generate/report_vectors.py.
type reportVector struct {
	Name  string
	Limit seconds `json:"limit_s"`
	Steps []json.RawMessage
}

func TestReportsMatchTheVectors(t *testing.T) {
	vectors := readVectors[reportVector](t, "reports")
	if len(vectors) == 0 {
		t.Fatal("there are no vectors")
	}
	for _, vector := range vectors {
		t.Run(vector.Name, func(t *testing.T) {
			r := newReport(seconds(30).duration(), vector.Limit.duration())
			for _, step := range vector.Steps {
				replayReportStep(t, r, step)
			}
		})
	}
}

func replayReportStep(t *testing.T, r *report, step []byte) {
	unpack := (&workerCore{t: t}).unpack
	var (
		name, key, text string
		partition       int
		seq             int64
		seqs            []int64
		at, until       seconds
	)
	switch decode[[]any](t, step)[0] {
	case "succeed":
		unpack(step, &name, &seqs, &at)
		r.succeed(seqs, at.time())
	case "inherit":
		unpack(step, &name, &partition, &seqs, &text)
		r.inherit(partition, seqs, text)
	case "fail":
		unpack(step, &name, &partition, &seq, &key, &text, &at)
		r.fail(partition, seq, key, text, at.time())
	case "fail_permanently":
		unpack(step, &name, &partition, &seq, &at)
		r.failPermanently(partition, seq, at.time())
	case "limit_rate":
		unpack(step, &name, &until, &at)
		r.limitRate(until.time(), at.time())
	case "give_up":
		unpack(step, &name, &partition, &seq)
		r.giveUp(partition, seq)
	case "end_with":
		unpack(step, &name, &seq, &text)
		r.endWith(seq, text)
	case "renew":
		unpack(step, &name, &partition)
		r.renew(partition)
	default:
		var fields json.RawMessage
		var v reportView
		unpack(step, &name, &fields, &at, &text)
		unpack(fields, &v.partition, &v.note, &v.serverTime, &v.deliveries, &v.ackFloorSeq, &v.unacknowledged,
			&v.pin, &v.ownDelivery, &v.ownPin, &seqs, &v.slow, &v.barrier)
		if seqs != nil {
			v.held = map[int64]*entry{}
		}
		for _, each := range seqs {
			v.held[each] = new(entry)
		}
		isDue := r.isDue(v, at.time())
		if note := r.takeNote(v, at.time()); note != text || isDue != (text != v.note) {
			t.Fatalf("the step %s has the note %q (due: %t)", step, note, isDue)
		}
	}
}
