// Decodes the ids in subjects, whose format is in docs/messages.md.

package mncbson

import (
	"encoding/hex"
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"time"

	"example.com/mnc"
	"go.mongodb.org/mongo-driver/v2/bson"
)

var (
	// A part is the opening of a document or an array, a field's name, a value, or a closing bracket.
	keyPart   = regexp.MustCompile(`[^(),=]*[(=]|[^(),=]+|\)`)
	constants = map[string]any{
		"k:true": true, "k:false": false, "k:null": nil, "k:minKey": bson.MinKey{}, "k:maxKey": bson.MaxKey{},
	}
)

// parseKey fails for a hash, a regular expression and code.
func parseKey(key string) (any, error) {
	parser := keyParser{keyPart.FindAllString(key, -1)}
	return parser.value(parser.next())
}

type keyParser struct{ parts []string }

// next returns "" at the end.
func (p *keyParser) next() (part string) {
	if len(p.parts) > 0 {
		part, p.parts = p.parts[0], p.parts[1:]
	}
	return part
}

func (p *keyParser) value(part string) (any, error) {
	switch part {
	case "":
		return nil, errors.New("the key is incomplete")
	case "d:(":
		document := bson.D{}
		for part := p.next(); part != ")"; part = p.next() {
			name, nameErr := url.PathUnescape(strings.TrimSuffix(part, "="))
			value, err := p.value(p.next())
			if err := errors.Join(nameErr, err); err != nil {
				return nil, err
			}
			document = append(document, bson.E{Key: name, Value: value})
		}
		return document, nil
	case "a:(":
		array := bson.A{}
		for part := p.next(); part != ")"; part = p.next() {
			value, err := p.value(part)
			if err != nil {
				return nil, err
			}
			array = append(array, value)
		}
		return array, nil
	}
	return parseScalar(part)
}

func parseScalar(part string) (any, error) {
	if constant, isConstant := constants[part]; isConstant {
		return constant, nil
	}
	tag := part[:min(len(part), 2)]
	text, _ := url.PathUnescape(part[len(tag):])
	switch tag {
	case "f:":
		return strconv.ParseFloat(text, 64)
	case "n:":
		return bson.ParseDecimal128(text)
	case "t:":
		if ms, err := strconv.ParseInt(text, 10, 64); err == nil {
			return bson.DateTime(ms), nil
		}
		moment, err := time.Parse(time.RFC3339, text)
		return bson.NewDateTimeFromTime(moment), err
	case "c:":
		var timestamp bson.Timestamp
		_, err := fmt.Sscanf(text, "%d:%d", &timestamp.T, &timestamp.I)
		return timestamp, err
	case "u:":
		data, err := hex.DecodeString(strings.ReplaceAll(text, "-", ""))
		return bson.Binary{Subtype: bson.TypeBinaryUUID, Data: data}, err
	case "b:":
		if data, err := hex.DecodeString(strings.Replace(text, ":", "", 1)); err == nil && len(data) > 0 {
			return bson.Binary{Subtype: data[0], Data: data[1:]}, nil
		}
	}
	id, err := mnc.ID(part)
	if digits, isObjectID := id.(mnc.ObjectID); isObjectID {
		return bson.ObjectIDFromHex(string(digits))
	}
	return id, err
}
