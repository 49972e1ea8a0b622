package raftkv

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
)

// withStoredValues returns a deep copy of fresh that has the stored value in each place where fresh
// equals known. For example, a field of the type any reads a large integer as a rounded float.
//
// It returns false if a list has changed so much that it is unclear which item a stored value belongs
// to. The Rust crate has the same rules, and its testdata/unknown_fields.json tests both.
func withStoredValues(stored, known, fresh any) (_ any, isClear bool) {
	if !haveSameShape(stored, known) || !haveSameShape(known, fresh) {
		if reflect.DeepEqual(known, fresh) {
			return deepCopy(stored), true
		}
		return deepCopy(fresh), true
	}
	if stored, isList := stored.([]any); isList {
		return withStoredItems(stored, known.([]any), fresh.([]any))
	}

	fields := deepCopy(fresh).(map[string]any)
	for name, value := range fields {
		storedName, isStored := fieldLike(stored.(map[string]any), name)
		knownValue, isKnown := known.(map[string]any)[name]
		if !isStored || !isKnown {
			continue
		}
		storedValue := stored.(map[string]any)[storedName]
		if fields[name], isClear = withStoredValues(storedValue, knownValue, value); !isClear {
			return nil, false
		}
	}
	return fields, true
}

func withStoredItems(stored, known, fresh []any) (_ []any, isClear bool) {
	items := deepCopy(fresh).([]any)
	// If the type has skipped items, their positions don't say which stored item each one came from.
	if len(stored) != len(known) || reflect.DeepEqual(stored, known) {
		return items, true
	}

	partners, unpaired := pairItems(known, fresh)
	for from := range known {
		if to, isPaired := partners[from]; isPaired {
			if items[to], isClear = withStoredValues(stored[from], known[from], fresh[to]); !isClear {
				return nil, false
			}
			continue
		}

		// The item was either removed, or edited to become any one of the unpaired items.
		for _, to := range unpaired {
			restored, isClear := withStoredValues(stored[from], known[from], fresh[to])
			if !isClear || !reflect.DeepEqual(rounded(restored), rounded(fresh[to])) {
				return nil, false
			}
		}
	}
	return items, true
}

// pairItems maps positions in known to positions in fresh, and also returns the positions in fresh
// that are left over.
func pairItems(known, fresh []any) (partners map[int]int, unpaired []int) {
	partners = map[int]int{}
	for at := range fresh {
		if at < len(known) && reflect.DeepEqual(known[at], fresh[at]) {
			partners[at] = at
		} else {
			unpaired = append(unpaired, at)
		}
	}

	pairTheRest := func(isMatch func(from, to int) bool) {
		for from := range known {
			if _, isPaired := partners[from]; isPaired {
				continue
			}
			if found := slices.IndexFunc(unpaired, func(to int) bool { return isMatch(from, to) }); found >= 0 {
				partners[from] = unpaired[found]
				unpaired = slices.Delete(unpaired, found, found+1)
			}
		}
	}
	pairTheRest(func(from, to int) bool { return reflect.DeepEqual(known[from], fresh[to]) })
	// If only one item differs, it has been edited.
	if len(known) == len(fresh) && len(unpaired) == 1 {
		pairTheRest(func(_, _ int) bool { return true })
	}
	return partners, unpaired
}

// rounded writes each number that has a fraction or an exponent as Go would, so that 1.0 equals 1.
func rounded(value any) any {
	return mapScalars(value, func(scalar any) any {
		if number, isNumber := scalar.(json.Number); isNumber && strings.ContainsAny(string(number), ".eE") {
			float, _ := number.Float64()
			digits, _ := json.Marshal(float)
			return json.Number(digits)
		}
		return scalar
	})
}

func deepCopy(value any) any {
	return mapScalars(value, func(scalar any) any { return scalar })
}

// mapScalars returns a copy of a JSON value in which change has been applied to each scalar.
func mapScalars(value any, change func(any) any) any {
	switch value := value.(type) {
	case []any:
		items := make([]any, len(value))
		for at, item := range value {
			items[at] = mapScalars(item, change)
		}
		return items
	case map[string]any:
		fields := make(map[string]any, len(value))
		for name, field := range value {
			fields[name] = mapScalars(field, change)
		}
		return fields
	}
	return change(value)
}
