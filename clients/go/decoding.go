// Decodes a message into a change, for every payload format and subject layout.

package mnc

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"unicode/utf8"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

var markerSubject = regexp.MustCompile(`^[^.]+_position\.[^.]+$`)

// Decode turns a message of your own consumer into a change, and fetches its payload if that is large.
//
// A marker has an empty Operation and the action None. A dead letter, a damaged payload and a message
// without its document are Unreadable, with an Err and the fields that are known. The error may be
// ErrPermissionDenied or that of ctx. Decode waits while NATS is unavailable.
func Decode(ctx context.Context, js jetstream.JetStream, msg jetstream.Msg) (Change, error) {
	m := &message{
		reply:    &nats.Msg{Subject: msg.Subject(), Header: msg.Headers(), Data: msg.Data()},
		metadata: &nats.MsgMetadata{NumDelivered: 1},
	}
	if metadata, err := msg.Metadata(); err == nil {
		m.seq, m.metadata.NumDelivered = int64(metadata.Sequence.Stream), metadata.NumDelivered
	}
	change, err := decodeMessage(ctx, js, m)
	change.Message = msg
	return change, err
}

func decodeMessage(ctx context.Context, js jetstream.JetStream, m *message) (Change, error) {
	switch {
	case m.header("Nats-Marker-Reason") != "" || (m.header("Mnc-Id") == "" && markerSubject.MatchString(m.Subject())):
		return newChange(None, m, m.Data(), nil), nil
	case m.header("Mnc-Dead-Letter") != "":
		change := newChange(Unreadable, m, m.Data(), nil)
		change.Err = fmt.Errorf("%w: it is a dead letter: run `mnc dead-letters`", ErrNoDocument)
		return change, nil
	case m.header("Mnc-Payload") == "":
		return decodeEvent(m, m.Data()), nil
	}
	payload, err := Read(ctx, js, m.Data())
	if isUnreadable(err) {
		return identified(m, m.Data(), err), nil
	} else if err != nil {
		return Change{}, err
	}
	return decodeEvent(m, payload), nil
}

// decodeEvent decodes an event whose large payload is resolved. The change may be Unreadable.
func decodeEvent(m *message, payload []byte) Change {
	change, err := toChange(m, payload)
	if err != nil {
		return identified(m, payload, err)
	}
	return change
}

// identified returns an Unreadable change with the operation and the key, as far as the message has them.
func identified(m *message, payload []byte, err error) Change {
	change, body := unreadable(m, payload, err), parseObject(payload)
	if change.Operation = operationOf(m, body); slices.Contains(documentOperations, change.Operation) {
		var typedID json.RawMessage
		if isEvent(m, body) {
			typedID = parseObject(body["documentKey"])["_id"]
		}
		_ = change.identify(m, typedID) // then the key stays empty
	}
	return change
}

// asOutboxMessage makes a change readable if its only fault is NATS_PAYLOAD=field:….
func asOutboxMessage(m *message, change Change) Change {
	body := parseObject(change.Payload)
	if !errors.Is(change.Err, ErrNoDocument) || isEvent(m, body) || change.Key == "" {
		return change
	}
	change.Action, change.Err = None, nil
	if body != nil {
		change.Action, change.Document = Upsert, change.Payload
	}
	return change
}

var undescribedNote sync.Once

// noteIfUndescribed logs the first update that has only its document. The other clients warn when a
// handler reads the missing fields, which a struct can't notice.
func noteIfUndescribed(m *message, change *Change) {
	isPlain := len(change.Document) > 0 && len(change.Document) == len(m.Data())
	if isPlain && change.Operation == "update" {
		undescribedNote.Do(func() {
			slog.Info("mnc: UpdatedFields, RemovedFields and PreviousDocument are always nil for " + change.Collection +
				": if the handler reads them, set NATS_PAYLOAD to event, which is the default")
		})
	}
}

func isUnreadable(err error) bool {
	return errors.Is(err, ErrDamagedPayload) || errors.Is(err, ErrNoDocument)
}

func unreadable(m *message, payload []byte, err error) Change {
	change := newChange(Unreadable, m, payload, parseObject(payload))
	change.Err = err
	return change
}

func noDocument(message *message) error {
	return fmt.Errorf("%w: for message %d, set NATS_PAYLOAD to event, canonical, document or debezium, and "+
		"MONGO_FULL_DOCUMENT to updateLookup or required; then run `mnc snapshot`", ErrNoDocument, message.seq)
}

var (
	documentOperations = []string{"insert", "update", "replace", "delete", "read"}
	collectionActions  = map[string]Action{
		"drop": Clear, "rename": Clear, "dropDatabase": Clear,
		"snapshotBegin": SnapshotBegin, "snapshotEnd": SnapshotEnd,
	}
	uuidForm = regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`)
)

// object is a JSON object. A struct would match the fields of documents case-insensitively.
type object map[string]json.RawMessage

// parseObject returns nil if data is not a JSON object.
func parseObject(data []byte) (fields object) {
	_ = json.Unmarshal(data, &fields)
	return fields
}

// text returns the value of a field, or "" if that is not a string.
func (o object) text(name string) string {
	value := o[name]
	if len(value) < 2 || value[0] != '"' {
		return ""
	}
	if !slices.Contains(value, '\\') && utf8.Valid(value) { // saves a second pass of the parser
		return string(value[1 : len(value)-1])
	}
	var text string
	_ = json.Unmarshal(value, &text)
	return text
}

// document returns a field's JSON object, which Debezium's envelope has as a string, or nil.
func (o object) document(name string) json.RawMessage {
	value := o[name]
	if len(value) > 0 && value[0] == '"' {
		value = json.RawMessage(o.text(name))
	}
	if len(value) == 0 || value[0] != '{' {
		return nil
	}
	return value
}

func operationOf(message *message, body object) string {
	return cmp.Or(strings.TrimPrefix(message.header("ce-type"), "mongodb."), body.text("operationType"))
}

// isEvent says whether a payload is a change event, rather than a document that may look like one.
func isEvent(message *message, body object) bool {
	if message.header("ce-type") == "" {
		return true
	}
	// The header has only the beginning of a long resume token, and then ends with "G".
	token := parseObject(body["_id"]).text("_data")
	return token != "" && strings.HasPrefix(token, strings.TrimSuffix(message.header("ce-id"), "G"))
}

// isOpaque says whether a payload is known to be the value of a field.
func isOpaque(message *message) bool { return message.header("Mnc-Format") == "field" }

// isEnvelope says whether a payload is Debezium's envelope, rather than a body that resembles one.
func isEnvelope(message *message, body object) bool {
	if body["_id"] != nil || body.text("op") == "" || isOpaque(message) {
		return false
	}
	after := body["after"]
	isText := string(after) == "null" || (len(after) > 0 && after[0] == '"')
	return isText && parseObject(body["source"]).text("connector") == "mongodb"
}

// newChange sets the fields that don't depend on the action.
func newChange(action Action, message *message, payload []byte, body object) Change {
	change := Change{
		Action: action, Sequence: uint64(message.seq), Message: message,
		EventID: message.header("Nats-Msg-Id"), Attempt: int(message.metadata.NumDelivered),
		Unmatched: message.header("Mnc-Unmatched") != "", Payload: payload,
	}
	change.setOrigin(message, body)
	switch {
	case isEnvelope(message, body):
		change.PreviousDocument = body.document("before")
	case isEvent(message, body):
		change.PreviousDocument = body.document("fullDocumentBeforeChange")
	default:
		return change
	}
	if description := body.document("updateDescription"); description != nil {
		var removed []string
		update, updated := parseObject(description), object{}
		_ = json.Unmarshal(update.document("updatedFields"), &updated) // a pipeline may have removed them
		_ = json.Unmarshal(update["removedFields"], &removed)
		change.UpdatedFields, change.RemovedFields = updated, append([]string{}, removed...)
		change.TruncatedArrays = lengthsIn(update["truncatedArrays"])
	}
	return change
}

// lengthsIn converts an update's truncatedArrays. Debezium's envelope calls newSize just size.
func lengthsIn(truncated json.RawMessage) map[string]int {
	lengths := map[string]int{}
	if len(truncated) <= len("[]") {
		return lengths
	}
	var arrays []object
	_ = json.Unmarshal(truncated, &arrays)
	for _, array := range arrays {
		size := array["newSize"]
		if size == nil {
			size = array["size"]
		}
		length, _ := fromExtendedJSON(size).(int64)
		lengths[array.text("field")] = int(length)
	}
	return lengths
}

func toChange(message *message, payload []byte) (Change, error) {
	body := parseObject(payload)
	change, operation := newChange(Upsert, message, payload, body), operationOf(message, body)
	change.Operation = operation
	if operation != "" && !slices.Contains(documentOperations, operation) {
		change.Action = cmp.Or(collectionActions[operation], None)
		return change, nil
	}

	var typedID json.RawMessage // the _id in Extended JSON, if the payload has it
	switch {
	case isEvent(message, body):
		change.Document, typedID = body["fullDocument"], parseObject(body["documentKey"])["_id"]
	case body["_id"] != nil:
		change.Document = payload
	case isEnvelope(message, body):
		change.Document = json.RawMessage(cmp.Or(body.text("after"), "null"))
		typedID = parseObject(change.Document)["_id"]
	}
	switch isMissing := len(payload) == 0 || string(change.Document) == "null"; {
	case operation == "delete":
		change.Action, change.Document = Delete, nil
	case operation == "update" && isMissing: // the document may be gone, or mnc may have omitted it
		change.Action, change.Document = None, nil
	case change.Document == nil || isMissing:
		return change, noDocument(message)
	}
	err := change.identify(message, typedID)
	return change, err
}

// identify sets Key and ID.
func (c *Change) identify(message *message, typedID json.RawMessage) (err error) {
	if c.Key = message.header("Mnc-Id"); c.Key == "" {
		if c.Key, err = keyOf(message, c.Operation, typedID); err != nil {
			return err
		}
	}
	if c.ID, err = ID(c.Key); err != nil {
		c.ID = idInPayload(message, typedID, c.Document)
	}
	return nil
}

func idInPayload(message *message, typedID, document json.RawMessage) any {
	if typedID != nil {
		return typedID
	}
	if id := parseObject(document)["_id"]; id != nil && !isOpaque(message) {
		return id
	}
	if text, hasID := idHeader(message); hasID {
		quoted, _ := json.Marshal(text)
		return json.RawMessage(quoted)
	}
	return nil
}

// idHeader returns the _id as text, if a header has it.
func idHeader(message *message) (string, bool) {
	text, err := url.PathUnescape(message.header("ce-subject"))
	return text, err == nil && message.Headers().Values("ce-subject") != nil
}

// keyOf returns the key of a message without Mnc-Id. With Mnc-Previous, its subject has the default form.
func keyOf(message *message, operation string, typedID json.RawMessage) (string, error) {
	var token string
	if tokens := strings.Split(message.Subject(), "."); len(tokens) == 4 && tokens[2] == operation {
		token = keyToToken(tokens[3])
	}
	if token != "" && message.header("Mnc-Previous") != "" {
		return token, nil
	}
	return legacyKeyOf(message, token, typedID)
}

// fromExtendedJSON returns an id that Token accepts, a float64, or nil.
func fromExtendedJSON(id json.RawMessage) any {
	var text string
	if string(id) != "null" && json.Unmarshal(id, &text) == nil {
		return text
	}
	fields := parseObject(id)
	number := cmp.Or(fields.text("$numberInt"), fields.text("$numberLong"),
		fields.text("$numberDouble"), fields.text("$numberDecimal"), string(id))
	if whole, err := strconv.ParseInt(strings.TrimSuffix(number, ".0"), 10, 64); err == nil {
		return whole
	}
	if other, err := strconv.ParseFloat(number, 64); err == nil {
		return other
	}
	if hex := fields.text("$oid"); hex != "" {
		return ObjectID(hex)
	}
	encoded, subtype := fields["$binary"], fields.text("$type") // as Debezium writes binary data
	if binary := parseObject(encoded); binary != nil {
		encoded, subtype = binary["base64"], binary.text("subType")
	}
	var b []byte
	if subtype == "04" && json.Unmarshal(encoded, &b) == nil && len(b) == 16 {
		return UUID(fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:]))
	}
	return nil
}
