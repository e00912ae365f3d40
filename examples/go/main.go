// Watch the key-value bucket `users`, and keep its documents in a JSON file.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"strings"

	"example.com/mnc"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: copy_users NATS_URL FILE")
	}
	stream := must(jetstream.New(must(nats.Connect(os.Args[1], nats.MaxReconnects(-1)))))
	for {
		if err := copyTo(os.Args[2], stream); !errors.Is(err, mnc.ErrChangesLost) {
			log.Fatal(err)
		} // otherwise the bucket was recreated: start over
	}
}

func copyTo(path string, stream jetstream.JetStream) error {
	ctx := context.Background()
	bucket := mnc.Follower{JetStream: stream, Stream: "KV_users"}
	documents := map[string]json.RawMessage{}
	for {
		messages, err := bucket.Next(ctx)
		if err != nil {
			return err
		}
		isWaiting := false
		for _, message := range messages {
			key := strings.TrimPrefix(message.Subject(), "$KV.users.")
			if message.Headers().Get("KV-Operation") != "" {
				delete(documents, key)
			} else {
				documents[key] = must(mnc.Read(ctx, stream, message.Data()))
			}
			isWaiting = must(message.Metadata()).NumPending > 0
		}
		if !isWaiting {
			must(0, os.WriteFile(path+".new", must(json.Marshal(documents)), 0o644))
			must(0, os.Rename(path+".new", path))
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
