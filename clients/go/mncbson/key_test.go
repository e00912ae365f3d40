package mncbson

import (
	"math"
	"reflect"
	"testing"

	"example.com/mnc"
	"go.mongodb.org/mongo-driver/v2/bson"
)

func TestRareIDsKeepTheirTypes(t *testing.T) {
	tenth, _ := bson.ParseDecimal128("0.1")
	for key, wanted := range map[string]any{
		"f": "f", "s:": "", "f:-Infinity": math.Inf(-1), "n:0%2E1": tenth, "k:null": nil, "k:minKey": bson.MinKey{},
		"t:-1000": bson.DateTime(-1000), "c:17:3": bson.Timestamp{T: 17, I: 3},
		"b:80:00ff":            bson.Binary{Subtype: 0x80, Data: []byte{0, 255}},
		"d:(%24id=a:(),=d:())": bson.D{{Key: "$id", Value: bson.A{}}, {Value: bson.D{}}},
	} {
		if id, err := ID(mnc.Change{Key: key}); err != nil || !reflect.DeepEqual(id, wanted) {
			t.Errorf("%s became %#v: %v", key, id, err)
		}
	}
	for _, key := range []string{"", "h:00", "d:(a=", "a:(1", "b:", "d:(like=r:i:a)"} {
		if id, err := ID(mnc.Change{Key: key}); err == nil {
			t.Errorf("%s became %#v", key, id)
		}
	}
}
