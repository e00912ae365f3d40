// Copies what a user's function could edit. Every change passes through here, so each copy counts.

package mnc

import (
	"bytes"
	"encoding/json"
	"maps"
	"slices"
	"sync"

	"github.com/nats-io/nats.go"
)

// detached returns a change that shares nothing editable with its message m, from which a retry is decoded.
func detached(change Change, m *message) Change {
	isPlain := len(change.Document) == len(change.Payload) // the document is the payload itself
	change.Payload, change.Message = bytes.Clone(change.Payload), &messageCopy{message: m}
	if isPlain {
		change.Document = bytes.Clone(change.Document)
	}
	return change
}

// deepCopy returns a change that shares nothing editable with the original either.
func deepCopy(change Change, m *message) Change {
	change.Document, change.PreviousDocument = bytes.Clone(change.Document), bytes.Clone(change.PreviousDocument)
	change.UpdatedFields, change.RemovedFields = maps.Clone(change.UpdatedFields), slices.Clone(change.RemovedFields)
	change.TruncatedArrays = maps.Clone(change.TruncatedArrays)
	for path, value := range change.UpdatedFields {
		change.UpdatedFields[path] = bytes.Clone(value)
	}
	if id, isRaw := change.ID.(json.RawMessage); isRaw {
		change.ID = slices.Clone(id)
	}
	return detached(change, m)
}

// messageCopy copies the data and the headers when they are first read, as most handlers never do.
// Publishing a message with these headers would be enough to edit them.
type messageCopy struct {
	*message
	copied  sync.Once
	data    []byte
	headers nats.Header
}

func (c *messageCopy) Data() []byte {
	c.copied.Do(c.copy)
	return c.data
}

func (c *messageCopy) Headers() nats.Header {
	c.copied.Do(c.copy)
	return c.headers
}

func (c *messageCopy) copy() {
	c.data, c.headers = bytes.Clone(c.message.Data()), maps.Clone(c.message.Headers())
	for name, values := range c.headers {
		c.headers[name] = slices.Clone(values)
	}
}
