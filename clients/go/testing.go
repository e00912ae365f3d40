// Builds changes for the unit tests of a handler.

package mnc

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
)

var (
	// Begins like a resume token, so that these changes sort after those of earlier runs.
	madeIDPrefix = func(now time.Time) string { return fmt.Sprintf("82%08X%08X", now.Unix(), now.Nanosecond()) }(time.Now())
	madeChanges  atomic.Int64
)

// MakeChange returns a change of the collection test.test, as a worker would deliver it:
//
//	mnc.MakeChange("insert", `{"_id": 1, "name": "Ann"}`)
//
// The document is Extended JSON, or empty for an operation such as drop. For a delete, and for an
// update whose document has been deleted since, pass only the id, such as `1` or `{"$oid": "…"}`.
// Assign other fields, such as UpdatedFields, to the result. Each change has a higher ChangeID and
// Sequence than the one before.
//
// MakeChange is meant for tests, so it panics for an unknown operation, invalid JSON or a missing id.
func MakeChange(operation, document string) Change {
	if err := checkOperation(operation); err != nil {
		panic(err)
	}
	key, event := "k:null", map[string]any{
		"operationType": operation,
		"wallTime":      map[string]any{"$date": time.Now().UTC().Truncate(time.Millisecond)},
		"ns":            map[string]any{"db": "test", "coll": "test"},
	}
	if slices.Contains(documentOperations, operation) {
		full := json.RawMessage(document)
		id := parseObject(full)["_id"]
		if id == nil && (operation == "update" || operation == "delete") && fromExtendedJSON(full) != nil {
			id, full = full, nil
		}
		if id == nil {
			panic("the operation " + operation + " needs a JSON document with an _id")
		}
		event["documentKey"], event["fullDocument"], key = object{"_id": id}, full, keyFor(id)
	}
	if operation == "update" {
		event["updateDescription"] = object{}
	}
	data, err := json.Marshal(event)
	if err != nil {
		panic(err)
	}
	seq := madeChanges.Add(1)
	header := nats.Header{"Nats-Msg-Id": {fmt.Sprintf("%s%08X", madeIDPrefix, seq)}, "Mnc-Id": {key}}
	reply := &nats.Msg{Subject: "cs.test." + operation + "." + key, Header: header, Data: data}
	return decodeEvent(&message{reply: reply, metadata: &nats.MsgMetadata{NumDelivered: 1}, seq: seq}, data)
}

func keyFor(id json.RawMessage) string {
	if token, err := Token(fromExtendedJSON(id)); err == nil {
		return token
	}
	compact, _ := json.Marshal(id)
	return fmt.Sprintf("h:%x", sha256.Sum256(compact)) // as for a long id, which only the payload has
}
