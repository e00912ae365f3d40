// Names in subjects: converts between ids, tokens and keys, and compares subject filters.

package mnc

import (
	"crypto/sha256"
	"fmt"
	"net/url"
	"regexp"
	"strconv"
	"strings"
)

// ObjectID is an _id of this type, as 24 hexadecimal digits.
type ObjectID string

// UUID is an _id of this type, as in 550e8400-e29b-41d4-a716-446655440000.
type UUID string

var (
	likeOthers = regexp.MustCompile(`^([0-9A-Fa-f]{24}|-?[0-9]+|)$|^[a-z]:`)
	objectID   = regexp.MustCompile(`^[0-9a-f]{24}$`)
	escape     = strings.NewReplacer("+", "%20", "%3A", ":", "%40", "@", ".", "%2E", "~", "%7E")
	toKey      = strings.NewReplacer("%", "==", ":", "=3A", "@", "=40")
	keyEscape  = regexp.MustCompile(`=(=|[0-9A-F]{2})`)
)

// Token returns the last token of a document's subjects, for an _id that is a string, an integer, an
// ObjectID or a UUID.
func Token(id any) (string, error) {
	switch id := id.(type) {
	case int, int32, int64:
		return fmt.Sprint(id), nil
	case ObjectID:
		return string(id), nil
	case UUID:
		return "u:" + string(id), nil
	case string:
		token := escape.Replace(url.QueryEscape(id))
		if likeOthers.MatchString(id) || token != id {
			token = "s:" + token
		}
		return bounded(token), nil
	}
	return "", fmt.Errorf("an id of the type %T is not supported", id)
}

// Key returns a document's key in a bucket, which then also ends its subjects; see Token.
func Key(id any) (string, error) {
	token, err := Token(id)
	return toKey.Replace(token), err
}

// ID returns the _id for a key or a token, or an error if only the payload has it.
func ID(key string) (any, error) {
	token := keyToToken(key)
	if objectID.MatchString(token) {
		return ObjectID(token), nil
	}
	if number, err := strconv.ParseInt(token, 10, 64); err == nil {
		return number, nil
	}
	tag, text, _ := strings.Cut(token, ":")
	switch {
	case !likeOthers.MatchString(token):
		return token, nil
	case tag == "s":
		return url.PathUnescape(text)
	case tag == "u":
		return UUID(text), nil
	}
	return nil, fmt.Errorf("the key %s can't be converted to an id: use the payload's id", key)
}

func keyToToken(key string) string {
	if strings.Contains(key, "(") { // the token of a document, with = after each field's name
		return key
	}
	return keyEscape.ReplaceAllStringFunc(key, func(escaped string) string {
		if code, err := strconv.ParseUint(escaped[1:], 16, 8); err == nil {
			return string(rune(code))
		}
		return "%"
	})
}

// toName returns a collection's name as in subjects.
func toName(collection string) string {
	return bounded(strings.ReplaceAll(escape.Replace(url.QueryEscape(collection)), ":", "%3A"))
}

func bounded(token string) string {
	if len(token) > 200 {
		return fmt.Sprintf("h:%x", sha256.Sum256([]byte(token)))
	}
	return token
}

// covers says whether the filter wide matches every subject that narrow matches.
func covers(wide, narrow string) bool {
	if wide == narrow {
		return true
	}
	wides, narrows := strings.Split(wide, "."), strings.Split(narrow, ".")
	for index, token := range wides {
		switch {
		case index == len(narrows):
			return false
		case token == ">":
			return true
		case narrows[index] == ">" || (token != "*" && token != narrows[index]):
			return false
		}
	}
	return len(wides) == len(narrows)
}

var streamName = regexp.MustCompile(`^[^\s.*>]+$`)
