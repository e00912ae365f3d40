package mnc

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func decode[T any](t *testing.T, data []byte) (value T) {
	if err := json.Unmarshal(data, &value); err != nil {
		t.Fatal(err)
	}
	return value
}

func readVectors[T any](t *testing.T, name string) []T {
	data, _ := os.ReadFile("../vectors.json")
	return decode[[]T](t, decode[object](t, data)[name])
}

func TestErrors(t *testing.T) {
	type vector struct {
		Status int
		Code   jetstream.ErrorCode
		Class  string
	}
	for _, it := range readVectors[vector](t, "errors") {
		if class := classify(it.Status, it.Code); class != it.Class {
			t.Errorf("error %d is %s instead of %s", it.Code, class, it.Class)
		}
	}
}

func TestDecoding(t *testing.T) {
	type vector struct {
		Operation, Key, Subject, Data string
		Action                        Action
		Document                      any
		Headers                       map[string]string
	}
	for _, it := range readVectors[vector](t, "changes") {
		reply := &nats.Msg{Subject: it.Subject, Data: []byte(it.Data), Header: nats.Header{}}
		for name, value := range it.Headers {
			reply.Header.Set(name, value)
		}
		change, err := toChange(&message{reply: reply, metadata: &nats.MsgMetadata{}}, reply.Data)
		found := it
		found.Operation, found.Action, found.Key, found.Document = change.Operation, change.Action, change.Key, nil
		if change.Document != nil {
			found.Document = decode[any](t, change.Document)
		}
		if err != nil || !reflect.DeepEqual(found, it) {
			t.Errorf("%+v became %+v: %v", it, found, err)
		}
	}
}

func TestLayouts(t *testing.T) {
	type vector struct {
		Name, Stream, Subject, Data, Filter, Pattern string
		Count                                        int
		Consumers                                    []struct {
			Number  int
			Filters []string
		}
		Events []struct {
			Subject string
			Headers map[string]string
			Fits    bool
		}
		History *struct {
			SinceSeq, OthersUntilSeq, KeyedUntilSeq uint64
			KeyedField                              string
		}
	}
	for _, it := range readVectors[vector](t, "layouts") {
		found := publicationIn(&message{reply: &nats.Msg{Subject: it.Subject, Data: []byte(it.Data)}}, it.Stream)
		p, history := found.partitions, partitionHistory{}
		if h := it.History; h != nil {
			history = partitionHistory{true, h.SinceSeq, h.OthersUntilSeq, h.KeyedUntilSeq, h.KeyedField}
		}
		if found.history != history {
			t.Errorf("%s has the history %+v", it.Name, found.history)
		}
		if found.subject != it.Filter || p.pattern != it.Pattern || p.count != it.Count {
			t.Errorf("%s has the filter %s and the partitions %+v", it.Name, found.subject, p)
			continue
		}
		for _, consumer := range it.Consumers {
			if filters := []string{p.filter(consumer.Number), p.drops()}; !slices.Equal(filters, consumer.Filters) {
				t.Errorf("%s has the filters %v instead of %v", it.Name, filters, consumer.Filters)
			}
		}
		for _, event := range it.Events {
			reply := &nats.Msg{Subject: event.Subject, Header: nats.Header{}}
			for name, value := range event.Headers {
				reply.Header.Set(name, value)
			}
			if fits := p.fit(&message{reply: reply}); fits != event.Fits {
				t.Errorf("%s: fit returns %t for %s", it.Name, fits, event.Subject)
			}
		}
	}
}

// The connection only keeps its last error, so concurrent reads have to recognize each other's denial.
func TestDenialOfAConcurrentRead(t *testing.T) {
	subject := func(unique string) string {
		id := strings.Repeat(unique, 22)
		return "$JS.API.CONSUMER.CREATE.OBJ_b.mnc-" + id + ".$O.b.C.82:" + id + "-" + id
	}
	err := fmt.Errorf("%w: Publish to %q", nats.ErrPermissionViolation, subject("a"))
	if !isDenialOf(err, subject("b")) || isDenialOf(err, "$JS.API.STREAM.INFO.cs") {
		t.Error("the denial is attributed to the wrong requests")
	}
}

type recordedRound struct {
	Open     *streamState
	StartSeq int64 `json:"start_seq"`
	Messages []struct {
		Subject, Data string
		Seq           int64
		StoredS       int64 `json:"stored_s"`
		Pending       uint64
		Headers       map[string]string
	}
	Facts []struct {
		Kind  verdictKind
		Value json.RawMessage
	}
	Verdict          verdictKind
	Reason, Position string
	Delivered        []int64
	AnchorSubject    string `json:"anchor_subject"`
}

func TestAudits(t *testing.T) {
	type record struct {
		Name, Subject, Position string
		Complete                bool
		Rounds                  []recordedRound
	}
	for _, it := range readVectors[record](t, "audits") {
		t.Run(it.Name, func(t *testing.T) {
			start, _ := parsePosition(it.Position) // nil for an empty one
			a := newAudit("cs", it.Subject, start, it.Complete, it.Rounds[0].Open)
			for index, recorded := range it.Rounds {
				replay(t, a, index, recorded)
			}
		})
	}
}

func replay(t *testing.T, a *audit, index int, recorded recordedRound) {
	if recorded.Open != nil && a.open(recorded.Open) != recorded.StartSeq {
		t.Fatalf("round %d doesn't start at %d", index, recorded.StartSeq)
	}
	r := &round{isDue: true}
	for _, it := range recorded.Messages {
		reply := &nats.Msg{Subject: it.Subject, Data: []byte(it.Data), Header: nats.Header{}}
		for name, value := range it.Headers {
			reply.Header.Set(name, value)
		}
		metadata := &nats.MsgMetadata{Timestamp: time.Unix(it.StoredS, 0), NumPending: it.Pending}
		r.messages = append(r.messages, &message{reply, metadata, it.Seq})
	}
	for _, fact := range recorded.Facts {
		if v := a.judge(r); v.kind != fact.Kind {
			t.Fatalf("round %d has the verdict %s instead of %s", index, v.kind, fact.Kind)
		}
		fields := decode[object](t, fact.Value)
		number := func(name string) int64 { return decode[int64](t, fields[name]) }
		switch fact.Kind {
		case needState:
			r.state = decode[*streamState](t, fact.Value)
		case needMarker:
			r.marker = &link{fields.text("events"), number("previous")}
		case needSearch:
			r.search = &search{number("oldest_seq"), fields.text("oldest_subject"), number("newer_seq")}
		}
	}
	v := a.judge(r)
	isSame := func(d delivery, seq int64) bool { return d.message.seq == seq }
	if v.kind != recorded.Verdict || v.reason != recorded.Reason ||
		!slices.EqualFunc(v.deliveries, recorded.Delivered, isSame) ||
		a.position.String() != recorded.Position || a.anchorSubject != recorded.AnchorSubject {
		t.Fatalf("round %d ends with %+v at %s, %q instead of %+v", index, v, a.position, a.anchorSubject, recorded)
	}
}

// The connector has written vectors.json.
func TestVectors(t *testing.T) {
	data, err := os.ReadFile("../vectors.json")
	var vectors struct {
		IDs      []struct{ Type, ID, Token, Key string }
		Payloads []string
	}
	if err != nil || json.Unmarshal(data, &vectors) != nil || len(vectors.IDs) == 0 {
		t.Fatal("no vectors", err)
	}
	for _, it := range vectors.Payloads {
		if found, err := Read(context.Background(), nil, []byte(it)); string(found) != it || err != nil {
			t.Errorf("%s became %s: %v", it, found, err)
		}
	}
	for _, it := range vectors.IDs {
		var id any = it.ID
		switch it.Type {
		case "int64":
			id, _ = strconv.ParseInt(it.ID, 10, 64)
		case "ObjectId":
			id = ObjectID(it.ID)
		case "UUID":
			id = UUID(it.ID)
		case "other":
			id, _ = strconv.ParseFloat(it.ID, 64)
		}
		token, err := Token(id)
		key, _ := Key(id)
		if it.Type == "other" && err == nil || it.Type != "other" && (token != it.Token || key != it.Key) {
			t.Errorf("%s %q has the token %q and the key %q", it.Type, it.ID, token, key)
		}
		isKnown := it.Type != "other" && !strings.HasPrefix(it.Token, "h:")
		for _, text := range []string{it.Token, it.Key} {
			if found, err := ID(text); isKnown && found != id || isKnown != (err == nil) {
				t.Errorf("%q has the id %v: %v", text, found, err)
			}
		}
	}
}
