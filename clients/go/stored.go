// Stores a change as JSON, and restores it. All three clients store the message and decode it again,
// because only the payload's text has the exact types and digits.

package mnc

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"unicode/utf8"

	"github.com/nats-io/nats.go"
)

type storedChange struct {
	ChangeID   string `json:"changeId"`
	Database   string `json:"database"`
	Collection string `json:"collection"`
	Operation  string `json:"operation"`
	Action     Action `json:"action"`
	Key        string `json:"key"`
	Sequence   uint64 `json:"sequence"`
	Attempt    int    `json:"attempt"`
	Message    struct {
		Subject string            `json:"subject"`
		Headers map[string]string `json:"headers"`
		Text    *string           `json:"payload,omitempty"`
		Binary  []byte            `json:"payloadBase64,omitempty"`
	} `json:"message"`
}

// ToJSON returns the change in the form that RestoreChange reads, including a large payload.
func (c Change) ToJSON() ([]byte, error) {
	if c.Message == nil {
		return nil, errors.New("a change without its Message can't be stored")
	}
	stored := storedChange{
		ChangeID: c.ChangeID, Database: c.Database, Collection: c.Collection, Operation: c.Operation,
		Action: c.Action, Key: c.Key, Sequence: c.Sequence, Attempt: c.Attempt,
	}
	stored.Message.Subject, stored.Message.Headers = c.Message.Subject(), map[string]string{}
	for name := range c.Message.Headers() {
		stored.Message.Headers[name] = c.Message.Headers().Get(name)
	}
	if text := string(c.Payload); utf8.ValidString(text) {
		stored.Message.Text = &text
	} else {
		stored.Message.Binary = c.Payload
	}
	return json.Marshal(stored)
}

// fromLine converts a line of `mnc tail --json`. For other JSON, the result has no subject.
func fromLine(data []byte) (stored storedChange) {
	line := parseObject(data)
	if json.Unmarshal(line["seq"], &stored.Sequence) != nil || json.Unmarshal(line["headers"], &stored.Message.Headers) != nil {
		return stored
	}
	stored.Attempt, stored.Message.Subject, stored.Message.Binary = 1, line.text("subject"), line["payload"]
	if bytes.HasPrefix(line["payload"], []byte(`"`)) { // the payload isn't JSON
		stored.Message.Text = new(line.text("payload"))
	}
	if line["dead_letter"] != nil {
		stored.Action = Unreadable
	}
	return stored
}

// RestoreChange returns the change in the result of ToJSON, or in a line of `mnc tail --json`.
func RestoreChange(data []byte) (Change, error) {
	var stored storedChange
	if json.Unmarshal(data, &stored) != nil || stored.Message.Subject == "" {
		stored = fromLine(data)
	}
	if stored.Message.Subject == "" {
		return Change{}, errors.New("this is not a stored change: pass the result of ToJSON, or a line of `mnc tail --json`")
	}
	reply := &nats.Msg{Subject: stored.Message.Subject, Header: nats.Header{}, Data: stored.Message.Binary}
	if stored.Message.Text != nil {
		reply.Data = []byte(*stored.Message.Text)
	}
	for name, value := range stored.Message.Headers {
		reply.Header.Set(name, value)
	}
	m := &message{reply, &nats.MsgMetadata{NumDelivered: uint64(stored.Attempt)}, int64(stored.Sequence)}
	if stored.Action == Unreadable {
		return identified(m, reply.Data, fmt.Errorf("%w: it was unreadable when it was stored", ErrNoDocument)), nil
	}
	change := asOutboxMessage(m, decodeEvent(m, reply.Data))
	// Only the reader knew whether an update without its document means that the document is gone.
	change.Action = cmp.Or(stored.Action, change.Action)
	return change, nil
}
