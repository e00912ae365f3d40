package mncbson_test

import (
	"fmt"
	"time"

	"example.com/mnc"
	"example.com/mnc/mncbson"
	"go.mongodb.org/mongo-driver/v2/bson"
)

func ExampleDocument() {
	change := mnc.MakeChange("insert", `{
		"_id": {"$oid": "65f0c0ffee65f0c0ffee65f0"},
		"paid": {"$date": "2024-03-01T12:30:00.25Z"},
		"cents": 1152921504606846977
	}`)
	var order struct {
		ID    bson.ObjectID `bson:"_id"`
		Paid  time.Time
		Cents int64
	}
	err := mncbson.Document(change, &order)
	fmt.Println(order.ID.Hex(), order.Paid, order.Cents, err)
	fmt.Println(mncbson.PreviousDocument(change, &order))
	// Output:
	// 65f0c0ffee65f0c0ffee65f0 2024-03-01 12:30:00.25 +0000 UTC 1152921504606846977 <nil>
	// the change has no such document or id
}

func ExampleID() {
	id, err := mncbson.ID(mnc.MakeChange("delete", `{"_id": {"tenant": "acme"}}`))
	fmt.Printf("%T %[1]v %v\n", id, err)
	// Output: bson.D {"tenant":"acme"} <nil>
}
