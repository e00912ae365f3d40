// The type Change, which followers and workers pass to the application.

package mnc

import (
	"encoding/json"
	"regexp"
	"time"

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
	// EventID is the message's id: unique in the stream, and the same for every delivery.
	EventID string
	// Attempt is 1 the first time, and one more for each retry and each redelivery, except a handover.
	Attempt int
	// PreviousDocument is the document before the change, if the message has the pre-image.
	PreviousDocument json.RawMessage
	// UpdatedFields has the new values of an update by dotted path, and RemovedFields the paths
	// that it has removed. Both are nil unless the message describes an update.
	UpdatedFields map[string]json.RawMessage
	RemovedFields []string
	// TruncatedArrays has the new lengths of the arrays that the update has shortened, by dotted path.
	// An update with a pipeline may report a removed item only here.
	TruncatedArrays map[string]int
	// ChangeID is an idempotency key: the same for every delivery, and after `mnc rewind`.
	ChangeID string
	// Database and Collection say where the change happened. Database is empty if the message lacks it.
	Database, Collection string
	// Time says when MongoDB committed the change, or when a snapshot read the document. It is zero
	// if the message lacks it.
	Time time.Time
	// Unmatched says that a Delete only means that the document no longer matches MONGO_QUERY.
	Unmatched bool
	// Payload is the message's data, or the large payload that it refers to.
	Payload []byte `json:"-"`
}

var reservedHeader = regexp.MustCompile(`^(Nats-|Mnc-|KV-|ce-|content-type$)`)

// Headers returns the fields that NATS_HEADER_FIELDS has copied, by the names of their headers.
func (c Change) Headers() map[string]string {
	copied := map[string]string{}
	if c.Message == nil {
		return copied
	}
	for name := range c.Message.Headers() {
		if !reservedHeader.MatchString(name) {
			copied[name] = unescape(c.Message.Headers().Get(name))
		}
	}
	return copied
}
