// Finds out where and when a change happened, from the CloudEvents headers or the change event.

package mnc

import (
	"bytes"
	"cmp"
	"encoding/json"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// setOrigin sets ChangeID, Database, Collection and Time.
func (c *Change) setOrigin(m *message, body object) {
	c.ChangeID = c.EventID
	if end := strings.LastIndexByte(c.EventID, ':'); end >= 0 && m.header("Mnc-Rewind") != "" {
		c.ChangeID = c.EventID[:end]
	}
	if source := m.header("ce-source"); source != "" {
		database, collection, _ := strings.Cut(source[1:], "/")
		c.Database, c.Collection = unescape(database), unescape(collection)
	} else if isEvent(m, body) {
		c.Database, c.Collection = namesIn(body["ns"])
	}
	if text := m.header("ce-time"); text != "" {
		c.Time, _ = time.Parse(time.RFC3339, text)
	} else if isEvent(m, body) {
		c.Time = timeOf(body)
	}

	var name string
	if operation := operationOf(m, body); operation == "rename" || operation == "dropDatabase" {
		// The field ns may not name this collection.
		_, name, _ = strings.Cut(strings.TrimPrefix(c.ChangeID, "sha256:"), ":")
	}
	if name == "" && c.Collection == "" && m.header("Mnc-Id") == "" {
		name = secondToken(m.Subject())
	}
	if first, rest, hasDatabase := strings.Cut(unescape(name), "."); hasDatabase {
		c.Database, c.Collection = first, rest
	} else {
		c.Collection = cmp.Or(first, c.Collection)
	}
}

func namesIn(namespace json.RawMessage) (database, collection string) {
	if database, rest, isFound := cutText(namespace, `{"db":"`); isFound {
		if collection, _, isFound := cutText(rest, `,"coll":"`); isFound {
			return database, collection
		}
	}
	fields := parseObject(namespace)
	return fields.text("db"), fields.text("coll")
}

func timeOf(event object) time.Time {
	wallTime := event["wallTime"]
	date, _, isFound := cutText(wallTime, `{"$date":"`)
	if !isFound {
		date, _, isFound = cutText(wallTime, `{"$date":{"$numberLong":"`)
	}
	if !isFound {
		fields := parseObject(wallTime)
		date = cmp.Or(fields.text("$date"), parseObject(fields["$date"]).text("$numberLong"))
	}
	if moment, err := time.Parse(time.RFC3339, date); err == nil {
		return moment
	}
	if ms, err := strconv.ParseInt(date, 10, 64); err == nil {
		return time.UnixMilli(ms).UTC()
	}
	timestamp := parseObject(parseObject(event["clusterTime"])["$timestamp"])
	if seconds, err := strconv.ParseInt(string(timestamp["t"]), 10, 64); err == nil {
		return time.Unix(seconds, 0).UTC()
	}
	return time.Time{}
}

// cutText returns the JSON string that prefix opens, unless it has escapes. It spares every change
// two calls of the parser.
func cutText(data []byte, prefix string) (text string, rest []byte, isFound bool) {
	data, isFound = bytes.CutPrefix(data, []byte(prefix))
	end := bytes.IndexAny(data, `"\`)
	if !isFound || end < 0 || data[end] != '"' {
		return "", nil, false
	}
	return string(data[:end]), data[end+1:], true
}

// secondToken returns the token that has the collection in the default subjects.
func secondToken(subject string) string {
	_, rest, _ := strings.Cut(subject, ".")
	token, _, _ := strings.Cut(rest, ".")
	return token
}

func unescape(name string) string {
	text, _ := url.PathUnescape(name)
	return cmp.Or(text, name)
}
