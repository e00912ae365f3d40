package mnc

import (
	"context"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"
)

func TestInvalidOptionsFailTheState(t *testing.T) {
	for problem, w := range map[string]Worker{
		"needs RunBatches":   {Collection: "a", BatchSize: 2},
		"exclude each other": {Collection: "a", Collections: []string{"b"}},
		"a collection":       {},
		"only excludes":      {Collections: []string{"!a"}},
		"negative":           {Collection: "a", Concurrency: -1},
		"Window is 2":        {Collection: "a", Concurrency: 3, Window: 2},
	} {
		w.JetStream, w.Stream, w.Name, w.State = struct{ jetstream.JetStream }{}, "cs", "mailer", new(WorkerState)
		err := w.Run(t.Context(), func(context.Context, Change) error { return nil })
		if err == nil || !strings.Contains(err.Error(), problem) || w.State.Err() != err || w.State.Phase() != WorkerFailed {
			t.Errorf("%v in the phase %s instead of %q", err, w.State.Phase(), problem)
		}
	}
}
