// The Go worker behind the protocol that services.py describes.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"example.com/mnc"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func report(step string, c mnc.Change) error {
	return json.NewEncoder(os.Stdout).Encode(map[string]any{
		"step": step, "pid": os.Getpid(), "operation": c.Operation, "action": c.Action, "key": c.Key,
		"sequence": c.Sequence, "event_id": c.EventID, "attempt": c.Attempt, "document": c.Document,
		"previous_document": c.PreviousDocument, "updated_fields": c.UpdatedFields, "removed_fields": c.RemovedFields,
	})
}

func handle(ctx context.Context, change mnc.Change) error {
	var document struct {
		Gate     string
		Failures int
	}
	_ = json.Unmarshal(change.Document, &document) // a drop has none
	must(0, report("began", change))
	for ; document.Gate != ""; time.Sleep(20 * time.Millisecond) {
		if _, err := os.Stat(document.Gate); err == nil {
			break
		}
	}
	must(0, ctx.Err())
	switch {
	case change.Attempt > document.Failures:
		return report("handled", change)
	case change.Attempt == 2:
		panic("the mail server is down")
	}
	return errors.New("the mail server is down")
}

func giveUp(_ context.Context, change mnc.Change, _ error) error {
	var document struct{ Unskippable bool }
	if _ = json.Unmarshal(change.Document, &document); document.Unskippable {
		return errors.New("the dead letter was not stored")
	}
	return report("skipped", change)
}

func main() {
	var options struct {
		mnc.Worker
		URL                     string
		RetryDelayMs, AckWaitMs time.Duration
		Skips, Decodes          bool
	}
	must(0, json.Unmarshal([]byte(os.Args[1]), &options))
	js := must(jetstream.New(must(nats.Connect(options.URL,
		nats.RetryOnFailedConnect(true), nats.MaxReconnects(-1), nats.ReconnectWait(100*time.Millisecond)))))
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if options.Decodes {
		messages := must(must(js.OrderedConsumer(ctx, "cs", jetstream.OrderedConsumerConfig{})).Messages())
		for {
			must(0, report("handled", must(mnc.Decode(ctx, js, must(messages.Next())))))
		}
	}
	worker := options.Worker
	worker.JetStream, worker.Stream = js, "cs"
	worker.RetryDelay, worker.AckWait = options.RetryDelayMs*time.Millisecond, options.AckWaitMs*time.Millisecond
	if options.Skips {
		worker.OnGiveUp = giveUp
	}
	must(0, worker.Run(ctx, handle))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
