// The type Change, which followers and workers pass to the application.

package mnc

import (
	"encoding/json"

	"github.com/nats-io/nats.go/jetstream"
)

// Action says what a copy of the collection has to do for a change.
type Action string

const (
	Upsert        Action = "upsert"         // store Document under Key
	Delete        Action = "delete"         // remove the document with Key
	Clear         Action = "clear"          // remove all documents
	SnapshotBegin Action = "snapshot_begin" // every existing document follows
	SnapshotEnd   Action = "snapshot_end"   // remove the documents without a change since SnapshotBegin
	None          Action = "none"           // do nothing, as for createIndexes or an update without its document
	Unreadable    Action = "unreadable"     // the copy is incomplete; see ChangeFollower.ReturnUnreadable
)

// Change is one change of a collection.
type Change struct {
	// Operation is MongoDB's name, or read, snapshotBegin or snapshotEnd.
	Operation string
	Action    Action
	// Key is the id as in subjects: equal exactly for the same document. Only the changes of
	// a document have a Key and an ID.
	Key string
	// ID is the _id as the function ID returns it, or else a json.RawMessage as the payload has it.
	ID any
	// Document is the document of an Upsert, in the JSON dialect of NATS_PAYLOAD.
	Document json.RawMessage
	// Sequence is the message's sequence number in the stream.
	Sequence uint64
	Message  jetstream.Msg
	// Err says why the change is Unreadable.
	Err error
	// EventID is an idempotency key: unique in the stream, and the same for every delivery.
	EventID string
	// Attempt says how often JetStream has delivered the change, including this time.
	Attempt int
	// PreviousDocument is the document before the change, if the message has the pre-image.
	PreviousDocument json.RawMessage
	// UpdatedFields has the new values of an update by dotted path, and RemovedFields the paths
	// that it has removed. Both are nil unless the message describes an update.
	UpdatedFields map[string]json.RawMessage
	RemovedFields []string
}
