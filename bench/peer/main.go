// Peer is the plainest connector with the official drivers, for comparison in benches.
//
// Each collection has its own change stream. For each change event, Peer publishes a message, waits
// for JetStream's acknowledgement, and stores the resume token. It has none of mnc's guarantees: a
// crash between two steps duplicates an event.
//
// Settings: MONGO_URI, with a database; MONGO_WATCH_COLLECTIONS; MONGO_RESUME_TOKENS_COLLECTION;
// NATS_SERVER_URL; NATS_STREAM_NAME, the name of an existing stream; and optionally START_AT, a
// cluster time as SECONDS.INCREMENT.
package main

import (
	"context"
	"fmt"
	"log"
	"net/url"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if err := run(ctx); err != nil && ctx.Err() == nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	uri := os.Getenv("MONGO_URI")
	address, err := url.Parse(uri)
	if err != nil {
		return err
	}
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	database := client.Database(strings.Trim(address.Path, "/"))
	connection, err := nats.Connect(os.Getenv("NATS_SERVER_URL"))
	if err != nil {
		return err
	}
	stream, err := jetstream.New(connection)
	if err != nil {
		return err
	}
	wanted := options.ChangeStream().SetFullDocument(options.UpdateLookup)
	if text := os.Getenv("START_AT"); text != "" {
		var start bson.Timestamp
		if _, err := fmt.Sscanf(text, "%d.%d", &start.T, &start.I); err != nil {
			return err
		}
		wanted.SetStartAtOperationTime(&start)
	}
	names := strings.Split(os.Getenv("MONGO_WATCH_COLLECTIONS"), ",")
	ended := make(chan error, len(names))
	for _, name := range names {
		changes, err := database.Collection(name).Watch(ctx, mongo.Pipeline{}, wanted)
		if err != nil {
			return err
		}
		go func() { ended <- follow(ctx, database, stream, name, changes) }()
	}
	fmt.Println("ready")
	return <-ended
}

// follow stores the events of one collection, until an error occurs or ctx ends.
func follow(
	ctx context.Context,
	database *mongo.Database,
	stream jetstream.JetStream,
	name string,
	changes *mongo.ChangeStream,
) error {
	for changes.Next(ctx) {
		if err := store(ctx, database, stream, name, changes); err != nil {
			return err
		}
	}
	return changes.Err()
}

// store publishes the current event of changes, and then stores its token.
func store(
	ctx context.Context,
	database *mongo.Database,
	stream jetstream.JetStream,
	name string,
	changes *mongo.ChangeStream,
) error {
	event, err := bson.MarshalExtJSON(changes.Current, false, false)
	if err != nil {
		return err
	}
	operation := changes.Current.Lookup("operationType").StringValue()
	id := changes.Current.Lookup("documentKey", "_id").String()
	subject := fmt.Sprintf("%s.%s.%s.%s", os.Getenv("NATS_STREAM_NAME"), name, operation, id)
	if _, err := stream.Publish(ctx, subject, event); err != nil {
		return err
	}
	_, err = database.Collection(os.Getenv("MONGO_RESUME_TOKENS_COLLECTION")).UpdateOne(
		ctx,
		bson.M{"_id": name},
		bson.M{"$set": bson.M{"token": changes.ResumeToken()}},
		options.UpdateOne().SetUpsert(true),
	)
	return err
}
