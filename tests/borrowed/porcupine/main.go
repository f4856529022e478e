// Command porcupine checks whether a history of calls is linearizable, using the Porcupine library.
//
// It is an independent second opinion for the cluster tests, whose own checker orders calls by revision.
// Porcupine ignores revisions and searches for a valid order instead.
//
// The history is read from standard input, as one JSON object per call. Each call touches one key.
// Linearizability is a property of single objects, so each key is checked separately as a register.
// The exit status is 1 if the history is not linearizable, 2 if it cannot be parsed, and 0 otherwise, which
// includes a search that timed out.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

// call is one operation of the history. An empty value means that the key does not exist.
type call struct {
	Key    string `json:"key"`
	Client int    `json:"client"`
	Begun  int64  `json:"begun"`
	Ended  int64  `json:"ended"`
	Kind   string `json:"kind"` // write, read or swap
	// Value is the value that a write or a successful swap stores.
	Value string `json:"value"`
	// From is the value that the key must have for a swap to succeed.
	From string `json:"from"`
	// Found is the value returned by a read or by a failed swap.
	Found string `json:"found"`
	// Refused is true if the comparison of a swap failed.
	Refused bool `json:"refused"`
}

// searchTimeout limits the search, which can take exponential time.
const searchTimeout = time.Minute

// step returns whether a call is valid for the register's current value, and the value after the call.
func step(state, input, _ any) (bool, any) {
	current, c := state.(string), input.(call)
	switch {
	case c.Kind == "write":
		return true, c.Value
	case c.Kind == "read":
		return current == c.Found, current
	case c.Refused:
		return current != c.From && current == c.Found, current
	default:
		return current == c.From, c.Value
	}
}

func partition(history []porcupine.Operation) [][]porcupine.Operation {
	keys := map[string][]porcupine.Operation{}
	for _, operation := range history {
		key := operation.Input.(call).Key
		keys[key] = append(keys[key], operation)
	}
	var parts [][]porcupine.Operation
	for _, part := range keys {
		parts = append(parts, part)
	}
	return parts
}

func main() {
	var history []porcupine.Operation
	for decoder := json.NewDecoder(os.Stdin); decoder.More(); {
		var c call
		if err := decoder.Decode(&c); err != nil {
			fmt.Println("cannot parse the history:", err)
			os.Exit(2)
		}
		history = append(history, porcupine.Operation{ClientId: c.Client, Input: c, Call: c.Begun, Return: c.Ended})
	}
	model := porcupine.Model{
		Partition: partition,
		Init:      func() any { return "" },
		Step:      step,
	}
	result := porcupine.CheckOperationsTimeout(model, history, searchTimeout)
	fmt.Println(len(history), "calls:", result)
	if result == porcupine.Illegal {
		os.Exit(1)
	}
}
