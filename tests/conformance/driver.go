// The Go client behind the protocol that harness.py describes.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"os"
	"time"

	"example.com/mnc"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

type fields = map[string]any

func main() {
	var options struct {
		URL, Stream, Subject, Collection, Position, Inbox, Creds string
		Complete, FromNow, Unreadable, Nak                       bool
		CollectionEvents                                         *bool
	}
	must(0, json.Unmarshal([]byte(os.Args[1]), &options))
	settings := []nats.Option{
		nats.CustomInboxPrefix(options.Inbox), nats.RetryOnFailedConnect(true),
		nats.MaxReconnects(-1), nats.ReconnectWait(100 * time.Millisecond),
	}
	if options.Creds != "" {
		settings = append(settings, nats.UserCredentials(options.Creds))
	}
	conn := must(nats.Connect(options.URL, settings...))
	js := must(jetstream.New(conn))
	messages := mnc.Follower{
		JetStream: js, Stream: options.Stream, Subject: options.Subject,
		Position: options.Position, Complete: options.Complete, FromNow: options.FromNow,
	}
	changes := mnc.ChangeFollower{
		JetStream: js, Stream: options.Stream, Collection: options.Collection, Subject: options.Subject,
		Position: options.Position, Complete: options.Complete, FromNow: options.FromNow, ReturnUnreadable: options.Unreadable,
		CollectionEvents: options.CollectionEvents,
	}
	requests, output := bufio.NewScanner(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		requests.Scan()
		var batch fields
		var err error
		if options.Collection != "" {
			batch, err = nextChanges(&changes, options.Nak)
		} else {
			batch, err = nextMessages(&messages)
		}
		if err != nil {
			defer conn.Close() // sends what the client has buffered
			must(0, output.Encode(fields{"error": kindOf(err), "message": err.Error()}))
			return
		}
		must(0, output.Encode(batch))
	}
}

// withDeadlines calls next as a service does that has other work: with a deadline that is shorter
// than a pull.
func withDeadlines[T any](next func(context.Context) (T, error)) (T, error) {
	for {
		ctx, cancel := context.WithTimeout(context.Background(), 50*time.Millisecond)
		result, err := next(ctx)
		cancel()
		if err != context.DeadlineExceeded {
			return result, err
		}
	}
}

func nextMessages(follower *mnc.Follower) (fields, error) {
	messages, err := withDeadlines(follower.Next)
	items := []fields{}
	for _, message := range messages {
		items = append(items, fields{"subject": message.Subject(), "sequence": must(message.Metadata()).Sequence.Stream})
	}
	return fields{"items": items, "position": follower.Position}, err
}

func nextChanges(follower *mnc.ChangeFollower, nak bool) (fields, error) {
	changes, err := withDeadlines(follower.Next)
	items := []fields{}
	for _, change := range changes {
		if nak {
			must(0, change.Message.Nak())
		}
		item := fields{
			"operation": change.Operation, "action": change.Action, "key": nil,
			"id": change.ID, "document": change.Document, "sequence": change.Sequence,
		}
		if change.Key != "" {
			item["key"] = change.Key
		}
		switch id := change.ID.(type) {
		case mnc.ObjectID:
			item["id"] = fields{"$oid": id}
		case mnc.UUID:
			item["id"] = fields{"$uuid": id}
		}
		items = append(items, item)
	}
	return fields{"items": items, "position": follower.Position}, err
}

func kindOf(err error) string {
	switch {
	case errors.Is(err, mnc.ErrHistoryIncomplete):
		return "history_incomplete"
	case errors.Is(err, mnc.ErrChangesLost):
		return "changes_lost"
	case errors.Is(err, mnc.ErrPermissionDenied):
		return "permission_denied"
	case errors.Is(err, mnc.ErrDamagedPayload):
		return "damaged_payload"
	case errors.Is(err, mnc.ErrNoDocument):
		return "no_document"
	}
	return "other"
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
