// The Go workers behind the protocol that test_handlers_with_libraries.py describes.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"strconv"
	"sync"
	"time"

	"example.com/mnc"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"golang.org/x/sync/errgroup"
)

func withHTTP(ctx context.Context, url string) error {
	request := must(http.NewRequestWithContext(ctx, http.MethodGet, url, nil))
	request.Header.Set("Authorization", "Bearer CANARY")
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	err = fmt.Errorf("status %d", response.StatusCode)
	switch response.StatusCode {
	case http.StatusOK:
		return nil
	case http.StatusTooManyRequests:
		return &mnc.RateLimitError{RetryAfter: 10 * time.Millisecond, Err: err}
	case http.StatusUnprocessableEntity:
		return &mnc.PermanentError{Err: err}
	}
	return err
}

func withErrgroup(ctx context.Context, url string) error {
	group, ctx := errgroup.WithContext(ctx)
	for range 2 {
		group.Go(func() error { return withHTTP(ctx, url) })
	}
	return group.Wait()
}

// withSelect mistakes its cancellation for a shutdown.
func withSelect(ctx context.Context, url string) error {
	result := make(chan error, 1)
	go func() { result <- withHTTP(context.WithoutCancel(ctx), url) }()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return nil
	}
}

var libraries = map[string]func(context.Context, string) error{
	"http": withHTTP, "errgroup": withErrgroup, "select": withSelect,
}

type nameKey struct{}

type worker struct {
	Name, Library, URL string
	TimeoutMs          time.Duration
	MaxAttempts        int
	Stops              bool
}

func (w worker) reportAndEdit(ctx context.Context, step string, change mnc.Change) {
	ids := []int{idIn(change.Document), idIn(change.Payload), idIn(change.Message.Data())}
	for _, text := range []string{change.EventID, change.Message.Headers().Get("Nats-Msg-Id")} {
		ids = append(ids, must(strconv.Atoi(text)))
	}
	must(0, json.NewEncoder(os.Stdout).Encode(map[string]any{
		"name": w.Name, "step": step, "attempt": change.Attempt, "ids": ids, "context": ctx.Value(nameKey{}),
	}))
	clear(change.Document)
	clear(change.Payload)
	clear(change.Message.Data())
	clear(change.Message.Headers())
}

func idIn(documentOrEvent []byte) int {
	var fields struct {
		ID           int `json:"_id"`
		FullDocument json.RawMessage
	}
	if must(0, json.Unmarshal(documentOrEvent, &fields)); fields.FullDocument != nil {
		return idIn(fields.FullDocument)
	}
	return fields.ID
}

func (w worker) run(js jetstream.JetStream) {
	running, stop := context.WithCancel(context.WithValue(context.Background(), nameKey{}, w.Name))
	defer stop()
	calls := 0
	handle := func(ctx context.Context, changes []mnc.Change) error {
		w.reportAndEdit(ctx, "call", changes[0])
		clear(changes)
		if calls++; w.Stops {
			stop()
		}
		err := libraries[w.Library](ctx, fmt.Sprint(w.URL, "/", calls))
		if err == nil && ctx.Err() == nil {
			stop()
		}
		return err
	}
	must(0, mnc.Worker{
		JetStream: js, Stream: "cs", Collection: "users", Name: w.Name,
		Timeout: w.TimeoutMs * time.Millisecond, MaxAttempts: w.MaxAttempts,
		BatchSize: 2, BatchWait: time.Millisecond, RetryDelay: time.Millisecond,
		OrderBy: func(change mnc.Change) (string, error) {
			w.reportAndEdit(running, "order", change)
			return "", nil
		},
		OnGiveUp: func(ctx context.Context, change mnc.Change, _ error) error {
			w.reportAndEdit(ctx, "give up", change)
			stop()
			return nil
		},
	}.RunBatches(running, handle))
}

func main() {
	var options struct {
		URL     string
		Workers []worker
	}
	must(0, json.Unmarshal([]byte(os.Args[1]), &options))
	js := must(jetstream.New(must(nats.Connect(options.URL))))
	var workers sync.WaitGroup
	for _, w := range options.Workers {
		workers.Go(func() { w.run(js) })
	}
	workers.Wait()
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
