// Package mncbson converts the id and the documents of a change to the types of MongoDB's Go driver.
//
// It is a module of its own, so that only its users depend on the driver.
package mncbson

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"reflect"

	"example.com/mnc"
	"go.mongodb.org/mongo-driver/v2/bson"
)

// ErrAbsent means that the change has no such document or id, as a delete has no document.
var ErrAbsent = errors.New("the change has no such document or id")

// ID returns the _id for a query, such as a bson.ObjectID, a string, an int64 or a bson.D.
func ID(change mnc.Change) (any, error) {
	if change.Key == "" {
		return nil, ErrAbsent
	}
	// The key has the id's types even if the payload is plain JSON.
	if id, err := parseKey(change.Key); err == nil {
		return id, nil
	}
	inPayload, isKnown := change.ID.(json.RawMessage)
	if !isKnown {
		return nil, ErrAbsent
	}
	var document struct{ ID any }
	err := bson.UnmarshalExtJSON(fmt.Appendf(nil, `{"id":%s}`, inPayload), false, &document)
	return document.ID, err
}

// Document decodes the document into target, as bson.Unmarshal does. With NATS_PAYLOAD=document,
// only the _id has its original type.
func Document(change mnc.Change, target any) error {
	document, err := parse(change.Document)
	if err != nil {
		return err
	}
	for index, field := range document {
		if field.Key == "_id" && hasPlainID(change, field.Value) {
			if document[index].Value, err = ID(change); err != nil {
				return err
			}
		}
	}
	return decode(document, target)
}

// PreviousDocument decodes the pre-image into target, as bson.Unmarshal does.
func PreviousDocument(change mnc.Change, target any) error {
	document, err := parse(change.PreviousDocument)
	if err != nil {
		return err
	}
	return decode(document, target)
}

func parse(data []byte) (document bson.D, err error) {
	if len(data) == 0 {
		return nil, ErrAbsent
	}
	err = bson.UnmarshalExtJSON(data, false, &document)
	return document, err
}

func decode(document bson.D, target any) error {
	data, err := bson.Marshal(document)
	if err != nil {
		return err
	}
	return bson.Unmarshal(data, target)
}

// hasPlainID says whether id is the change's id as plain JSON. The body of an outbox may have an _id
// of its own.
func hasPlainID(change mnc.Change, id any) bool {
	if change.Message == nil || len(change.Document) != len(change.Payload) {
		return false // the document is part of an event, which has the types
	}
	text, _ := url.PathUnescape(change.Message.Headers().Get("ce-subject"))
	if compound, isCompound := id.(bson.D); isCompound {
		inHeader, _ := parse([]byte(text))
		return reflect.DeepEqual(compound, inHeader)
	}
	return id == text
}
