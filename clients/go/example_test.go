package mnc_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"example.com/mnc"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// All replicas of this program share the new users, and shut down gracefully at SIGTERM.
func ExampleWorker() {
	conn, err := nats.Connect(nats.DefaultURL, nats.MaxReconnects(-1))
	if err != nil {
		log.Fatal(err)
	}
	js, _ := jetstream.New(conn)
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()

	worker := mnc.Worker{
		JetStream: js, Stream: "cs", Collection: "users", Name: "mailer",
		Operations: []string{"insert"}, FromNow: true, Concurrency: 16,
	}
	err = worker.Run(ctx, func(ctx context.Context, change mnc.Change) error {
		fmt.Println(change.Operation, change.ID, string(change.Document))
		return nil // after an error, the change is retried
	})
	if err != nil {
		log.Fatal(err)
	}
}

// A follower reads in batches, and resumes at the position that you have stored.
func ExampleChangeFollower() {
	conn, err := nats.Connect(nats.DefaultURL, nats.MaxReconnects(-1))
	if err != nil {
		log.Fatal(err)
	}
	js, _ := jetstream.New(conn)

	follower := mnc.ChangeFollower{JetStream: js, Stream: "cs", Collection: "users"}
	defer follower.Close()
	for {
		changes, err := follower.Next(context.Background())
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("store", len(changes), "changes together with", follower.Position)
	}
}

// With a consumer of your own, you acknowledge the messages yourself.
func ExampleDecode() {
	conn, err := nats.Connect(nats.DefaultURL)
	if err != nil {
		log.Fatal(err)
	}
	js, _ := jetstream.New(conn)
	ctx := context.Background()
	consumer, err := js.CreateConsumer(ctx, "cs", jetstream.ConsumerConfig{Durable: "audit", FilterSubject: "cs.>"})
	if err != nil {
		log.Fatal(err)
	}
	message, err := consumer.Next()
	if err != nil {
		log.Fatal(err)
	}

	change, err := mnc.Decode(ctx, js, message)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(change.Action, change.ID, change.RemovedFields)
	if err := message.DoubleAck(ctx); err != nil {
		log.Fatal(err)
	}
}

func ExampleToken() {
	token, _ := mnc.Token("ann@example.com")
	fmt.Println("cs.users.*." + token)
	// Output: cs.users.*.s:ann@example%2Ecom
}

func ExampleID() {
	id, _ := mnc.ID("user=3A42")
	fmt.Println(id)
	// Output: user:42
}

func ExampleMakeChange() {
	for _, change := range []mnc.Change{
		mnc.MakeChange("insert", `{"_id": 1, "name": "Ann"}`),
		mnc.MakeChange("update", `"42"`), // the document has been deleted since
		mnc.MakeChange("delete", `{"$oid": "65f0c0ffee65f0c0ffee65f0"}`),
		mnc.MakeChange("drop", ""),
	} {
		fmt.Printf("%s %q [%s]\n", change.Action, change.Key, string(change.Document))
	}
	// Output:
	// upsert "1" [{"_id":1,"name":"Ann"}]
	// none "s:42" []
	// delete "65f0c0ffee65f0c0ffee65f0" []
	// clear "" []
}
