package raftkv

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"reflect"
	"slices"
	"strings"
)

var errUnknownFields = errors.New("the change would lose a field that a newer manager has stored; " +
	"upgrade this manager, or use `raft-kv state update`")

var errAmbiguousItems = errors.New("this manager can't tell which items of a list should keep the " +
	"values that it does not know; change one item at a time")

// encodeSpec encodes spec, and keeps whatever a newer manager has stored: the fields that S lacks,
// and the values that S reads only approximately and that the caller has left alone.
func encodeSpec[S any](spec S, stored []byte) ([]byte, error) {
	if raw, isRaw := any(spec).([]byte); isRaw {
		return raw, nil
	}
	encoded, err := json.Marshal(spec)
	if err != nil || stored == nil {
		return encoded, err
	}

	// What a round trip through S drops is what S does not know.
	known, err := roundTrip[S](stored)
	if err != nil {
		return nil, err
	}
	plain := parseJSON(encoded)
	merged, isClear := withStoredValues(parseJSON(stored), known, plain)
	if !isClear {
		return nil, errAmbiguousItems
	}
	known, _ = withStoredValues(parseJSON(stored), known, known)
	if !merge(parseJSON(stored), known, merged) {
		return nil, errUnknownFields
	}
	if reflect.DeepEqual(merged, plain) {
		return encoded, nil
	}

	// Keeping a field must not bring back something that the caller has removed.
	if encoded, err = json.Marshal(merged); err != nil {
		return nil, err
	}
	if read, err := roundTrip[S](encoded); err != nil || !reflect.DeepEqual(read, plain) {
		return nil, errUnknownFields
	}
	return encoded, nil
}

// roundTrip returns the part of a JSON text that S can represent.
func roundTrip[S any](text []byte) (any, error) {
	var spec S
	if err := json.Unmarshal(text, &spec); err != nil {
		return nil, err
	}
	encoded, err := json.Marshal(spec)
	return parseJSON(encoded), err
}

// parseJSON takes valid JSON. Large numbers keep their digits.
func parseJSON(text []byte) (value any) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	_ = decoder.Decode(&value)
	return value
}

// merge adds to fresh what stored has beyond the known part of it. It returns false if some of that
// has no place. The Rust crate has the same rules, and its testdata/unknown_fields.json tests both.
func merge(stored, known, fresh any) bool {
	if !haveSameShape(stored, known) {
		return true
	}
	if !haveSameShape(known, fresh) {
		// The value was replaced by one of another type, such as null.
		return !hasUnknownFields(stored, known)
	}

	if stored, isList := stored.([]any); isList {
		return mergeList(stored, known.([]any), fresh.([]any))
	}
	for name, value := range stored.(map[string]any) {
		if !mergeField(name, value, known.(map[string]any), fresh.(map[string]any)) {
			return false
		}
	}
	return true
}

// mergeList recognizes an item only if it is unchanged.
func mergeList(stored, known, fresh []any) bool {
	for at := range min(len(stored), len(known)) {
		if !hasUnknownFields(stored[at], known[at]) {
			continue
		}

		// An item that has been completed no longer matches, so equal items each get their own fields.
		isSame := func(item any) bool { return reflect.DeepEqual(item, known[at]) }
		found := at
		if at >= len(fresh) || !isSame(fresh[at]) {
			found = slices.IndexFunc(fresh, isSame)
		}
		if found < 0 || !merge(stored[at], known[at], fresh[found]) {
			return false
		}
	}
	return true
}

// mergeField is like merge, for one field of an object.
func mergeField(name string, stored any, known, fresh map[string]any) bool {
	knownName, isKnown := fieldLike(known, name)
	freshName, isSet := fieldLike(fresh, cmp.Or(knownName, name))

	switch {
	case isKnown && isSet:
		return merge(stored, known[knownName], fresh[freshName])
	case isSet:
		// The type left out an object whose known fields were all empty, and one has been set since.
		return merge(stored, map[string]any{}, fresh[freshName])
	case !isKnown:
		fresh[name] = stored
	case hasUnknownFields(stored, known[knownName]):
		// The type now leaves the object out, or the caller has removed it. encodeSpec finds out which.
		fresh[knownName] = map[string]any{}
		return merge(stored, known[knownName], fresh[knownName])
	}
	return true
}

// hasUnknownFields reports whether stored has any field beyond the known part of it.
func hasUnknownFields(stored, known any) bool {
	if !haveSameShape(stored, known) {
		return false
	}

	if stored, isList := stored.([]any); isList {
		known := known.([]any)
		for at := range min(len(stored), len(known)) {
			if hasUnknownFields(stored[at], known[at]) {
				return true
			}
		}
		return false
	}

	fields := known.(map[string]any)
	for name, value := range stored.(map[string]any) {
		knownName, isKnown := fieldLike(fields, name)
		if !isKnown || hasUnknownFields(value, fields[knownName]) {
			return true
		}
	}
	return false
}

// haveSameShape reports whether both values are objects, or both are lists.
func haveSameShape(a, b any) bool {
	switch a.(type) {
	case map[string]any, []any:
		return reflect.TypeOf(a) == reflect.TypeOf(b)
	}
	return false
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
