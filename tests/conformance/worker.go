// The Go worker behind the protocol that services.py describes.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"example.com/mnc"
	"example.com/mnc/mncbson"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"go.mongodb.org/mongo-driver/v2/bson"
)

var options struct {
	mnc.Worker
	URL, EndGate                                              string
	Collection                                                json.RawMessage // a string or a list
	RetryDelayMs, AckWaitMs, TimeoutMs                        time.Duration
	Skips, Decodes, Broken, StopsIfLost, BSON, Orders, Stores bool
}

func report(step string, c mnc.Change, batch int) error {
	if options.Stores {
		c = must(mnc.RestoreChange(must(c.ToJSON())))
	}
	fields := map[string]any{
		"step": step, "pid": os.Getpid(), "operation": c.Operation, "action": c.Action, "key": c.Key,
		"sequence": c.Sequence, "event_id": c.EventID, "attempt": c.Attempt, "document": c.Document,
		"previous_document": c.PreviousDocument, "updated_fields": c.UpdatedFields, "removed_fields": c.RemovedFields,
		"database": c.Database, "collection": c.Collection, "change_id": c.ChangeID, "unmatched": c.Unmatched,
		"batch": batch, "time_ms": nil,
	}
	if !c.Time.IsZero() {
		fields["time_ms"] = c.Time.UnixMilli()
	}
	if c.Document == nil {
		fields["payload"] = string(c.Payload)
	}
	if options.BSON {
		var document bson.D
		if c.Document != nil {
			must(0, mncbson.Document(c, &document))
		}
		typed := bson.M{"bson_id": must(mncbson.ID(c)), "bson_document": document}
		must(0, json.Unmarshal(must(bson.MarshalExtJSON(typed, true, false)), &fields))
	}
	return json.NewEncoder(os.Stdout).Encode(fields)
}

// handle ignores its context while it waits, so a timeout has to abandon it.
func handle(ctx context.Context, changes []mnc.Change) error {
	for _, change := range changes {
		var document struct {
			Gate         string
			Outage       string
			Limit        string
			Invalid      bool
			RetryAfterMs time.Duration
			Failures     int
			Kills        bool
			TakesMs      time.Duration
		}
		_ = json.Unmarshal(change.Document, &document) // a drop has none
		if change.Operation == "snapshotEnd" {
			document.Gate = options.EndGate
		}
		must(0, report("began", change, len(changes)))
		for ; document.Gate != ""; time.Sleep(20 * time.Millisecond) {
			if _, err := os.Stat(document.Gate); err == nil {
				break
			}
		}
		time.Sleep(document.TakesMs * time.Millisecond)
		if options.TimeoutMs == 0 {
			must(0, ctx.Err())
		}
		_, noOutage := os.Stat(document.Outage)
		_, noLimit := os.Stat(document.Limit)
		switch fails := options.Broken || noOutage == nil || change.Attempt <= document.Failures; {
		case document.Kills:
			must(0, syscall.Kill(os.Getpid(), syscall.SIGKILL))
		case noLimit == nil:
			return fmt.Errorf("mail: %w", &mnc.RateLimitError{RetryAfter: document.RetryAfterMs * time.Millisecond})
		case document.Invalid:
			return fmt.Errorf("mail: %w", &mnc.PermanentError{Err: errors.New("the address is missing")})
		case fails && change.Attempt == 2:
			panic("the mail server is down")
		case fails:
			return errors.New("the mail server is down")
		}
	}
	for _, change := range changes {
		must(0, report("handled", change, len(changes)))
	}
	return nil
}

func showPhases(state *mnc.WorkerState) {
	for shown := mnc.WorkerPhase(""); ; time.Sleep(100 * time.Millisecond) {
		if phase := state.Phase(); phase != shown {
			log.Println("phase:", phase)
			shown = phase
		}
	}
}

func giveUp(_ context.Context, change mnc.Change, _ error) error {
	var document struct{ Unskippable bool }
	if _ = json.Unmarshal(change.Document, &document); document.Unskippable {
		return errors.New("the dead letter was not stored")
	}
	return report("skipped", change, 1)
}

func main() {
	must(0, json.Unmarshal([]byte(os.Args[1]), &options))
	js := must(jetstream.New(must(nats.Connect(options.URL,
		nats.RetryOnFailedConnect(true), nats.MaxReconnects(-1), nats.ReconnectWait(100*time.Millisecond)))))
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	log.Println("started:", os.Getpid())
	if options.Decodes {
		messages := must(must(js.OrderedConsumer(ctx, "cs", jetstream.OrderedConsumerConfig{})).Messages())
		for {
			must(0, report("handled", must(mnc.Decode(ctx, js, must(messages.Next()))), 1))
		}
	}
	worker := options.Worker
	worker.JetStream, worker.Stream = js, "cs"
	worker.RetryDelay, worker.AckWait = options.RetryDelayMs*time.Millisecond, options.AckWaitMs*time.Millisecond
	if options.Skips {
		worker.OnGiveUp = giveUp
	}
	if options.Orders {
		worker.OrderBy = func(change mnc.Change) (string, error) {
			var document struct{ Order *string }
			err := json.Unmarshal(change.Document, &document)
			return *document.Order, err
		}
	}
	if options.StopsIfLost {
		worker.OnLost = func(_ context.Context, loss error) error { return loss }
	}
	if json.Unmarshal(options.Collection, &worker.Collection) != nil {
		must(0, json.Unmarshal(options.Collection, &worker.Collections))
	}
	worker.Timeout, worker.State = options.TimeoutMs*time.Millisecond, new(mnc.WorkerState)
	go showPhases(worker.State)
	if worker.BatchSize > 0 {
		must(0, worker.RunBatches(ctx, handle))
	} else {
		must(0, worker.Run(ctx, func(ctx context.Context, c mnc.Change) error { return handle(ctx, []mnc.Change{c}) }))
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
