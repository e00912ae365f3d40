package mnc

import (
	"encoding/json"
	"testing"

	"github.com/nats-io/nats.go"
)

func TestOrderKeys(t *testing.T) {
	type vector struct {
		HasOrderBy             bool `json:"has_order_by"`
		LacksKey               bool `json:"lacks_key"`
		Outcome, Subject, Data string
		Headers                map[string]string
	}
	for _, it := range readVectors[vector](t, "orders") {
		reply := &nats.Msg{Subject: it.Subject, Data: []byte(it.Data), Header: nats.Header{}}
		for name, value := range it.Headers {
			reply.Header.Set(name, value)
		}
		m, o := &message{reply: reply, metadata: &nats.MsgMetadata{}}, ordering{options: new(workerOptions)}
		if it.HasOrderBy {
			o.options.OrderBy = func(change Change) (string, error) {
				var document struct{ Order string }
				err := json.Unmarshal(change.Document, &document)
				return document.Order, err
			}
		}
		e := &entry{message: m, change: decodeEvent(m, reply.Data), collection: "outbox", key: "outbox 1"}
		o.setKey(e, it.LacksKey)
		found := e.orderKey
		if e.orderFailure != nil {
			found = "error"
		} else if e.key == "" {
			found = "barrier"
		}
		if found != it.Outcome {
			t.Errorf("%+v has the outcome %q", it, found)
		}
	}
}
