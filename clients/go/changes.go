// Follows a collection's changes: decodes the messages of a follower into batches of changes.

package mnc

import (
	"context"
	"errors"
	"slices"

	"github.com/nats-io/nats.go/jetstream"
)

// A batch of changes ends once its payloads reach this size.
const batchPayloadBytes = 16 << 20

// ChangeFollower reads a collection's changes in order. It works with any NATS_SUBJECT and any
// payload that contains the document, and resolves large payloads. It is not safe for concurrent use.
type ChangeFollower struct {
	JetStream jetstream.JetStream
	Stream    string
	// Collection is named as in MONGO_WATCH_COLLECTIONS: users, or crm.users.
	Collection string
	// Subject is an optional filter, such as that of one tenant or partition.
	Subject string
	// CollectionEvents is required if Subject selects a tenant, a partition or an id. With new(true), Next
	// also returns the collection's drops, renames and snapshot boundaries. Apply them only to those
	// documents. With nil, or if the events can't be found, Next fails before any change.
	CollectionEvents *bool
	// Position, Complete and FromNow work as in Follower.
	Position string
	Complete bool
	FromNow  bool
	// ReturnUnreadable turns ErrDamagedPayload and ErrNoDocument into changes with the action Unreadable.
	ReturnUnreadable bool

	cursor cursor
}

// Next returns the next changes. If it returns none, only Position has advanced; store that too.
//
// It behaves like [Follower.Next], and may also return ErrDamagedPayload and ErrNoDocument, after
// the changes before that message. Test its errors with errors.Is.
func (f *ChangeFollower) Next(ctx context.Context) ([]Change, error) {
	if f.Collection == "" {
		return nil, errors.New("ChangeFollower.Collection is empty")
	}
	deliveries, err := f.cursor.peek(ctx, f.Position, func() (*reader, error) {
		return newReader(f.JetStream, f.Stream, f.Subject, f.Collection, f.Position, f.Complete, f.FromNow, f.CollectionEvents)
	})
	if err != nil {
		return nil, err
	}
	var changes []Change
	count, payloadBytes := 0, 0
	for ; count < len(deliveries) && payloadBytes < batchPayloadBytes; count++ {
		message := deliveries[count].message
		isForeign := f.cursor.reader.published.Load().isForeign(message) || isOfOtherDocument(message, f.Subject)
		isView := isRedundant(message.header(skipIfHeader), f.cursor.reader.subject)
		if isForeign || isView || message.header("Nats-Marker-Reason") != "" {
			continue
		}
		var change Change
		payload := message.Data()
		if message.header("Mnc-Payload") != "" {
			payload, err = f.cursor.payload.await(ctx, payloadAttempt(f.JetStream, payload))
		}
		if err == nil {
			change, err = toChange(message, payload)
		}
		if isBareUpdate := err == nil && change.Action == None && change.Key != ""; isBareUpdate {
			var isOmitted bool
			if isOmitted, err = f.cursor.settings.await(ctx, f.cursor.reader.omitsDocuments(message)); isOmitted {
				err = noDocument(message)
			}
		}
		if f.ReturnUnreadable && isUnreadable(err) {
			change, err = unreadable(message, payload, err), nil
		}
		if err != nil && len(changes) > 0 {
			break // the next call reports the error
		}
		if err != nil {
			return nil, err
		}
		payloadBytes += len(payload)
		changes = append(changes, change)
	}
	f.Position = f.cursor.advance(count)
	return withDeletions(changes), nil
}

// Close works like [Follower.Close].
func (f *ChangeFollower) Close() { f.cursor.close() }

// withDeletions turns each update without a document into a Delete if the batch goes on to delete that.
func withDeletions(changes []Change) []Change {
	deleted, isCleared := map[string]bool{}, false
	for index, change := range slices.Backward(changes) {
		isCleared = isCleared || change.Action == Clear
		if change.Action == Delete {
			deleted[change.Key] = true
		} else if change.Action == None && change.Key != "" && (isCleared || deleted[change.Key]) {
			changes[index].Action = Delete
		}
	}
	return changes
}
