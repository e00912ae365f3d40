// Reads a collection's marker, which says how mnc publishes the collection: its subjects, its
// partitions and its last event.

package mnc

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"hash/crc32"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/nats-io/nats.go/jetstream"
)

// publication says how mnc publishes a collection.
type publication struct {
	subject        string // the filter for the collection's events
	link           link   // refers to the last event
	database       string
	omitsDocuments bool       // whether an update may lack a document that exists
	partitions     partitions // the zero value if there are none, or the marker doesn't name them
	exactSubject   string     // the filter for the present events, if subject may match other collections too
	events         string     // the filter for the present events, with * for each variable token; empty if unknown
	history        partitionHistory
}

// partitionHistory is what a marker says about the partitions of earlier events. A sequence number
// of 0 is none.
type partitionHistory struct {
	exists         bool   // false if the marker has no partitionHistory
	sinceSeq       uint64 // the events up to this one may have any partitions
	othersUntilSeq uint64 // the last event that was published with other partitions than the present ones
	keyedUntilSeq  uint64 // the last event of former partitions by a field
	keyedField     string // the PATH of those partitions
}

type notedHistory struct {
	Since           uint64
	Periods, Former []notedPeriod // an old marker has no Periods
}

type notedPeriod struct {
	Filter, Field string
	Count         int
	Until         uint64
}

// beside returns the history from the view of the present partitions. n may be nil.
func (n *notedHistory) beside(present partitions) (h partitionHistory) {
	if n == nil {
		return h
	}
	h.exists, h.sinceSeq = true, n.Since
	periods := n.Periods
	if periods == nil {
		periods = n.Former
	}
	if present.count <= 1 && !slices.ContainsFunc(periods, func(it notedPeriod) bool { return it.Count > 1 }) {
		return h // only the subjects have changed
	}
	for _, former := range periods {
		if (partitions{former.Filter, former.Count, former.Field}) != present || present.count == 0 {
			h.othersUntilSeq = max(h.othersUntilSeq, former.Until)
		}
		if former.Field != "" && former.Until > h.keyedUntilSeq {
			h.keyedUntilSeq, h.keyedField = former.Until, former.Field
		}
	}
	return h
}

// isForeign says whether a message on the subject belongs to another collection. p may be nil.
//
// With {stream}.events.{collection}, the filter for a collection named events matches all
// collections. Links, consumers and permissions depend on that filter, so it has to stay.
func (p *publication) isForeign(m *message) bool {
	if p == nil || p.exactSubject == "" || covers(p.exactSubject, m.Subject()) {
		return false
	}
	change := unreadable(m, m.Data(), nil)
	isSameName := change.Collection == "" || toName(change.Collection) == secondToken(p.subject)
	return !isSameName || (change.Database != "" && p.database != "" && change.Database != p.database)
}

func (p publication) hasSettingsOf(other *publication) bool {
	p.link, p.events = other.link, other.events
	return p == *other
}

// partitions says how {partition:…} in NATS_SUBJECT divides a collection's events.
type partitions struct {
	pattern string // the subject filter with {partition} in the partition's place
	count   int
	field   string // the PATH of {partition:N:PATH}, whose value is in the header Mnc-Key
}

func (p partitions) filter(number int) string {
	return strings.Replace(p.pattern, "{partition}", strconv.Itoa(number), 1)
}

// drops returns the filter for events of the whole collection, such as drops and snapshot boundaries.
func (p partitions) drops() string { return strings.Replace(p.pattern, "{partition}", nullToken, 1) }

// fit says whether the events were published with these partitions.
func (p partitions) fit(events ...*message) bool {
	for _, event := range events {
		if p.count == 1 || event.header("Nats-Marker-Reason") != "" {
			continue
		}
		key := cmp.Or(event.header("Mnc-Key"), event.header("Mnc-Id"))
		if key != "" && event.header("Mnc-Key-Field") != p.field {
			return false
		}
		number := crc32.ChecksumIEEE([]byte(key)) % uint32(p.count)
		if !covers(p.filter(int(number)), event.Subject()) && !covers(p.drops(), event.Subject()) {
			return false
		}
	}
	return true
}

var trailingWildcards = regexp.MustCompile(`(\.\*)+$`)

func publicationIn(marker *message, stream string) *publication {
	_, name, _ := strings.Cut(marker.Subject(), ".")
	var fields struct {
		Events, Database string
		Previous         *int64
		PartitionHistory *notedHistory
		Settings         struct {
			FullDocument, Payload     string
			Partitions, KeyPartitions struct {
				Token, Count int
				Field        string
			}
		}
	}
	_ = json.Unmarshal(marker.Data(), &fields) // anything else says nothing
	found := &publication{
		subject: cmp.Or(fields.Events, stream+"."+name+".*.*"), database: fields.Database,
		omitsDocuments: slices.Contains([]string{"off", "whenAvailable"}, fields.Settings.FullDocument) ||
			strings.HasPrefix(fields.Settings.Payload, "field:"),
	}
	if found.database != "" {
		found.events = found.subject
	}
	p := cmp.Or(fields.Settings.Partitions, fields.Settings.KeyPartitions)
	if tokens := strings.Split(found.subject, "."); p.Token > 0 && p.Token < len(tokens) {
		tokens[p.Token] = "{partition}"
		found.partitions = partitions{trailingWildcards.ReplaceAllString(strings.Join(tokens, "."), ".>"), p.Count, p.Field}
	}
	found.history = fields.PartitionHistory.beside(found.partitions)
	// A marker keeps its subject when the default database changes, but the events don't.
	_, shortName, _ := strings.Cut(name, "%2E")
	for _, token := range []string{name, shortName, toName(fields.Database) + "%2E" + name} {
		if strings.HasPrefix(found.subject+".", stream+"."+token+".") {
			if slices.Contains(strings.Split(found.subject, ".")[2:], token) {
				found.exactSubject = found.subject
			}
			found.subject = stream + "." + token + ".>"
		}
	}
	if fields.Previous != nil {
		found.link = link{found.subject, resolveLink(*fields.Previous, marker.seq)}
	}
	return found
}

// findPublication looks for a collection under name, which is encoded as in subjects. It returns
// nil if there is none.
func (a *api) findPublication(ctx context.Context, name string) (*publication, error) {
	found, err := a.readMarker(ctx, name)
	if found != nil || err != nil || strings.Count(name, "%2E") != 1 {
		return found, err
	}
	// Subjects omit the default database, and only the messages say which one that is.
	database, shortName, _ := strings.Cut(name, "%2E")
	if found, err = a.readMarker(ctx, shortName); found == nil && err == nil {
		found, err = a.readLastEvent(ctx, a.stream+"."+shortName+".>")
	}
	if errors.Is(err, ErrPermissionDenied) || (found != nil && toName(found.database) != database) {
		return nil, nil // it is somebody else's collection
	}
	return found, err
}

var lastMessage = jetstream.ConsumerConfig{DeliverPolicy: jetstream.DeliverLastPolicy}

func (a *api) readMarker(ctx context.Context, name string) (*publication, error) {
	subject := a.stream + "_position." + name
	state, err := a.streamState(ctx, subject)
	if err != nil || len(state.State.Subjects) == 0 {
		return nil, err
	}
	marker, err := a.find(ctx, subject, state, lastMessage)
	if marker == nil || len(marker.Data()) == 0 {
		return nil, err
	}
	return publicationIn(marker, a.stream), nil
}

func (a *api) readLastEvent(ctx context.Context, subject string) (*publication, error) {
	state, err := a.streamState(ctx, "")
	if err != nil {
		return nil, err
	}
	event, err := a.find(ctx, subject, state, lastMessage)
	if event == nil {
		return nil, err
	}
	var fields struct{ NS struct{ DB string } }
	if names := strings.Split(event.header("ce-source"), "/"); len(names) > 1 {
		fields.NS.DB, _ = url.PathUnescape(names[1])
	} else {
		_ = json.Unmarshal(event.Data(), &fields) // anything else names no database
	}
	return &publication{subject: subject, database: fields.NS.DB}, nil
}

func warnOfUnpublished(stream, collection string) {
	warnf("the stream %s has no collection %s: check the name, and that "+
		"MONGO_WATCH_COLLECTIONS has it; waiting for its first change", stream, collection)
}
