package raftkv

import (
	"bytes"
	"encoding/json"
	"errors"
	"reflect"
	"strings"
)

var errUnknownFields = errors.New("a list that has changed has fields of a newer manager, which " +
	"would be lost; upgrade this one")

// encodeSpec encodes spec, with those fields of the stored one that S does not have.
func encodeSpec[S any](spec S, stored []byte) ([]byte, error) {
	if raw, isRaw := any(spec).([]byte); isRaw {
		return raw, nil
	}
	encoded, err := json.Marshal(spec)
	if err != nil || stored == nil {
		return encoded, err
	}

	// What a round trip through S drops is what S does not know.
	var before S
	if err := json.Unmarshal(stored, &before); err != nil {
		return nil, err
	}
	known, err := json.Marshal(before)
	if err != nil {
		return nil, err
	}

	fresh := parseJSON(encoded)
	kept, err := keepUnknown(parseJSON(stored), parseJSON(known), fresh)
	if err != nil || !kept {
		return encoded, err
	}
	return json.Marshal(fresh)
}

// parseJSON takes valid JSON. Large numbers keep their digits.
func parseJSON(text []byte) (value any) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	_ = decoder.Decode(&value)
	return value
}

// keepUnknown adds to fresh the fields of stored that known lacks, and reports whether there were
// any.
func keepUnknown(stored, known, fresh any) (kept bool, err error) {
	switch stored := stored.(type) {
	case map[string]any:
		known, _ := known.(map[string]any)
		fresh, _ := fresh.(map[string]any)
		if known == nil || fresh == nil {
			return false, nil // the caller has replaced it as a whole
		}
		return keepInObject(stored, known, fresh)

	case []any:
		known, _ := known.([]any)
		if len(known) != len(stored) {
			return false, nil
		}
		// Only in an unchanged list is it certain which item is which.
		items, isUnchanged := known, reflect.DeepEqual(known, fresh)
		if isUnchanged {
			items = fresh.([]any)
		}
		for at := range stored {
			found, err := keepUnknown(stored[at], known[at], items[at])
			if err != nil || (found && !isUnchanged) {
				return false, errUnknownFields
			}
			kept = kept || found
		}
	}
	return kept, nil
}

func keepInObject(stored, known, fresh map[string]any) (kept bool, err error) {
	for name, value := range stored {
		if knownName, isKnown := fieldLike(known, name); isKnown {
			found, err := keepUnknown(value, known[knownName], fresh[knownName])
			if err != nil {
				return false, err
			}
			kept = kept || found
		} else if _, isSet := fieldLike(fresh, name); !isSet {
			fresh[name], kept = value, true
		}
	}
	return kept, nil
}

// fieldLike finds a field as encoding/json does, which ignores the case.
func fieldLike(object map[string]any, name string) (string, bool) {
	if _, found := object[name]; found {
		return name, true
	}
	for other := range object {
		if strings.EqualFold(other, name) {
			return other, true
		}
	}
	return "", false
}
