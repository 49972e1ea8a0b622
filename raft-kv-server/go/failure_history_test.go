package raftkv

import (
	"cmp"
	"strconv"
	"testing"
	"time"

	pb "raft-kv.example/raftkv/raftkvpb"
)

// The Rust test in failure_history.rs uses the same table, and explains it.
func TestARetryAvoidsTheWorkersOnWhichItsSlotHasFailed(t *testing.T) {
	var cases []struct {
		Case     string
		Failures []struct {
			Slot       uint64
			Worker     int
			MinutesAgo time.Duration `json:"minutes_ago"`
			State      string
		}
		Expected int
	}
	readTable(t, "../../raft-kv/crates/orchestration/testdata/failure_history.json", &cases)

	for _, test := range cases {
		var history failureHistory
		for _, failure := range test.Failures {
			task := NewTask("web", failure.Slot, strconv.Itoa(failure.Worker), nil)
			at := time.Now().Add(-failure.MinutesAgo * time.Minute)
			task.Status = &pb.TaskStatus{State: stateNamed(cmp.Or(failure.State, "failed")), At: uint64(at.UnixMilli())}
			history.record(task)
		}

		workers, turn := []string{"1", "2", "3"}, -1
		chosen := history.choose("web", 1, workers, func() string { turn++; return workers[turn%3] })
		if chosen != strconv.Itoa(test.Expected) {
			t.Errorf("%s: got worker %s, not %d", test.Case, chosen, test.Expected)
		}
	}
}
