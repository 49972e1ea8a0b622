package raftkv

import "testing"

func TestUnknownFieldsAreKeptOrTheUpdateIsRefused(t *testing.T) {
	type port struct{ Number int }
	type spec struct {
		Image string
		Env   map[string]string `json:",omitempty"`
		Ports []port            `json:",omitempty"`
	}

	for _, test := range []struct {
		stored   string
		fresh    spec
		expected string
	}{
		{`{"Image":"a","ID":9007199254740993}`, spec{Image: "b"}, `{"ID":9007199254740993,"Image":"b"}`},
		{`{"image":"a"}`, spec{Image: "b"}, `{"Image":"b"}`},
		{`{"Env":{"a":"1","b":"2"}}`, spec{Env: map[string]string{"a": "1"}}, `{"Image":"","Env":{"a":"1"}}`},
		{`{"Ports":[{"Number":1,"UDP":true}]}`, spec{Ports: []port{{1}}}, `{"Image":"","Ports":[{"Number":1,"UDP":true}]}`},
		{`{"Ports":[{"Number":1}]}`, spec{Ports: []port{{2}}}, `{"Image":"","Ports":[{"Number":2}]}`},
		{`{"Ports":[{"Number":1,"UDP":true}]}`, spec{Ports: []port{{2}, {1}}}, errUnknownFields.Error()},
	} {
		encoded, err := encodeSpec(test.fresh, []byte(test.stored))
		if err != nil {
			encoded = []byte(err.Error())
		}
		if string(encoded) != test.expected {
			t.Errorf("%s became %s, not %s", test.stored, encoded, test.expected)
		}
	}
}
