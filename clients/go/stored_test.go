package mnc

import (
	"encoding/json"
	"os"
	"reflect"
	"testing"
)

func TestAStoredChangeIsRestoredAndStoredAgainUnchanged(t *testing.T) {
	type vector struct {
		Stored, Document any
		Headers          map[string]string
	}
	var vectors []vector
	file, _ := os.ReadFile("../vectors.json")
	if err := json.Unmarshal(parseObject(file)["stored"], &vectors); err != nil {
		t.Fatal(err)
	}
	for _, want := range vectors {
		data, _ := json.Marshal(want.Stored)
		change, err := RestoreChange(data)
		again, _ := change.ToJSON()
		got := vector{Headers: change.Headers()}
		_, _ = json.Unmarshal(again, &got.Stored), json.Unmarshal(change.Document, &got.Document)
		if !reflect.DeepEqual(got, want) {
			t.Errorf("got %v and the error %v, want %v", got, err, want)
		}
	}
	other, _ := json.Marshal(MakeChange("delete", "1"))
	if _, err := RestoreChange(other); err == nil {
		t.Error("JSON without the message was restored")
	}
}

func TestALineOfTailIsRestored(t *testing.T) {
	type vector struct {
		Line, Key, ID, Payload string
		Action                 Action
		Sequence               uint64
		Truncated              map[string]int
	}
	for _, want := range readVectors[vector](t, "lines") {
		c, err := RestoreChange([]byte(want.Line))
		got := vector{want.Line, c.Key, c.ChangeID, string(c.Payload), c.Action, c.Sequence, c.TruncatedArrays}
		if !reflect.DeepEqual(got, want) {
			t.Errorf("got %v and the error %v, want %v", got, err, want)
		}
	}
}

func TestChangesForUnitTestsHaveGrowingIDs(t *testing.T) {
	earlier := MakeChange("delete", "1")
	for range 20 {
		later := MakeChange("delete", "1")
		if later.ChangeID <= earlier.ChangeID || later.Sequence <= earlier.Sequence {
			t.Errorf("%s follows %s", later.ChangeID, earlier.ChangeID)
		}
		earlier = later
	}
}
