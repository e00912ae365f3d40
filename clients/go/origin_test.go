package mnc

import (
	"testing"

	"github.com/nats-io/nats.go"
)

func TestOriginOfUnusualEvents(t *testing.T) {
	for _, it := range []struct {
		fields, database, collection string
		timeMs                       int64
	}{
		{`"drop","ns":{"db":"crm","coll":"a\"b.c"},"wallTime":{"$date":{"$numberLong":"-5"}}`, "crm", `a"b.c`, -5},
		{`"drop","ns":{"coll": "a", "db": "crm"},"wallTime":{"$date": "1970-01-01T00:00:01.5Z"}`, "crm", "a", 1500},
		{`"drop","clusterTime":{"$timestamp":{"t":7,"i":1}}`, "crm", "inSubject", 7000},
		{`"rename","ns":{"db":"tmp","coll":"source"},"clusterTime":{"$timestamp":{"t":7}}`, "crm", "inID", 7000},
	} {
		reply := &nats.Msg{Subject: "cs.crm%2EinSubject.drop.k:null", Header: nats.Header{"Nats-Msg-Id": {"82AB:crm%2EinID"}}}
		c := decodeEvent(&message{reply: reply, metadata: &nats.MsgMetadata{}}, []byte(`{"operationType":`+it.fields+`}`))
		if c.Database != it.database || c.Collection != it.collection || c.Time.UnixMilli() != it.timeMs {
			t.Errorf("%s happened in %q %q at %v", it.fields, c.Database, c.Collection, c.Time)
		}
	}
}
