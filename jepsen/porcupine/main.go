// Checks the registers in a history with Porcupine, which shares no code with our checker.
// Usage: porcupine history.jsonl. It prints Ok, Illegal, or Unknown after five minutes.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// An empty value stands for a missing key.
type event struct {
	Index, Process                int64
	Type, F, Key, Value, Expected string
	Swapped                       bool
}

var register = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, output any) (bool, any) {
		call, end := input.(event), output.(event)
		switch {
		case call.F == "read":
			return end.Value == state, state
		case call.F == "write":
			return true, call.Value
		case call.Expected == state:
			return end.Swapped || end.Type != "ok", call.Value
		default:
			return !end.Swapped, state
		}
	},
	Partition: func(all []porcupine.Operation) [][]porcupine.Operation {
		byKey := map[string][]porcupine.Operation{}
		for _, operation := range all {
			key := operation.Input.(event).Key
			byKey[key] = append(byKey[key], operation)
		}
		return slices.Collect(maps.Values(byKey))
	},
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: porcupine history.jsonl")
	}
	file, err := os.Open(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	var operations []porcupine.Operation
	add := func(call, end event) {
		if end.Type != "ok" {
			if end.Type == "fail" || call.F == "read" {
				return
			}
			// A write with an unknown outcome can take effect at any later time.
			end.Index = math.MaxInt64
		}
		operations = append(operations, porcupine.Operation{Input: call, Call: call.Index, Output: end, Return: end.Index})
	}
	pending := map[int64]event{}
	for decoder := json.NewDecoder(file); decoder.More(); {
		var next event
		if err := decoder.Decode(&next); err != nil {
			log.Fatal(err)
		}
		switch {
		case !slices.Contains([]string{"read", "write", "cas"}, next.F):
		case next.Type == "invoke":
			pending[next.Process] = next
		default:
			add(pending[next.Process], next)
			delete(pending, next.Process)
		}
	}
	for _, call := range pending {
		add(call, event{})
	}
	if len(operations) < 100 {
		log.Fatalf("the history has only %d operations on registers", len(operations))
	}
	result := porcupine.CheckOperationsTimeout(register, operations, 5*time.Minute)
	if fmt.Println(result); result != porcupine.Ok {
		os.Exit(1)
	}
}
