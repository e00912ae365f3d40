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
