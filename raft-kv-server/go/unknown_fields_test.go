package raftkv

import (
	"encoding/json"
	"reflect"
	"testing"
)

// The Rust test of the same table declares the same types.
type (
	serviceSpec struct {
		Image     string               `json:"image"`
		Resources resources            `json:"resources,omitzero"`
		Limits    *resources           `json:"limits,omitempty"`
		Sidecars  []resources          `json:"sidecars,omitempty"`
		Zones     map[string]resources `json:"zones,omitempty"`
	}
	resources struct {
		CPU    int    `json:"cpu,omitzero"`
		Policy policy `json:"policy,omitzero"`
	}
	policy string
)

// UnmarshalText reads all newer policies as the same value, like serde's attribute `other`.
func (p *policy) UnmarshalText(text []byte) error {
	if *p = policy(text); *p != "Shared" {
		*p = "Unknown"
	}
	return nil
}

func TestUnknownFieldsAreKeptOrTheUpdateIsRefused(t *testing.T) {
	var cases []struct {
		Case             string
		Stored, Expected json.RawMessage
		New              serviceSpec
	}
	readTable(t, "../../raft-kv/crates/orchestration/testdata/unknown_fields.json", &cases)

	for _, test := range cases {
		encoded, err := encodeSpec(test.New, test.Stored)
		if !reflect.DeepEqual(parseJSON(encoded), parseJSON(test.Expected)) {
			t.Errorf("%s: got %s (%v), not %s", test.Case, encoded, err, test.Expected)
		}
	}
}

func TestAFieldInAnotherCaseIsKnown(t *testing.T) {
	encoded, err := encodeSpec(serviceSpec{Image: "b"}, []byte(`{"IMAGE":"a"}`))
	if string(encoded) != `{"image":"b"}` {
		t.Errorf("got %s (%v)", encoded, err)
	}
}
