package identity

import (
	"encoding/json"
	"os"
	"testing"
	"time"
)

func TestRenewalsAreDueAtTheSameTimesAsInRust(t *testing.T) {
	table, err := os.ReadFile("../../../../raft-kv/crates/pki/testdata/renewal_schedule.json")
	if err != nil {
		t.Fatal(err)
	}
	// All times are in seconds.
	var cases []struct {
		Name        string
		Valid       [2]int64
		Position    float64
		Received    *int64
		RootChanges [][2]int64 `json:"root_changes"`
		Due         int64
	}
	if err := json.Unmarshal(table, &cases); err != nil || len(cases) == 0 {
		t.Fatal("the table has no cases:", err)
	}

	at := func(seconds int64) time.Time { return time.Unix(seconds, 0) }
	for _, c := range cases {
		schedule := newSchedule(at(c.Valid[0]), at(c.Valid[1]), c.Position)
		if c.Received != nil {
			schedule = schedule.ReceivedAt(at(*c.Received))
		}
		for _, change := range c.RootChanges {
			schedule.RootChanged(at(change[0]), time.Duration(change[1])*time.Second)
		}

		const margin = time.Millisecond
		long, short := schedule.Wait(at(c.Due-60)), schedule.Wait(at(c.Due).Add(-margin))
		isDue := schedule.Wait(at(c.Due).Add(margin)) == 0
		if long != checkInterval || short == 0 || short >= 2*margin || !isDue {
			t.Errorf("%s: the renewal is due at %d, want %d", c.Name, schedule.due.Unix(), c.Due)
		}
	}
}
