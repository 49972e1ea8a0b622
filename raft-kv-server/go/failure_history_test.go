package raftkv

import (
	"testing"
	"time"

	pb "raft-kv.example/raftkv/raftkvpb"
)

func TestRetriesTryEveryWorkerBeforeTheyReturnToOne(t *testing.T) {
	var history failureHistory
	workers, chosen := []string{"a", "b", "c"}, ""

	for attempt := range int64(4) {
		turn := -1
		worker := history.choose("web", 1, workers, func() string { turn++; return workers[turn%3] })
		chosen += worker

		task := NewTask("web", 1, worker, nil)
		task.Status = &pb.TaskStatus{State: Rejected, At: uint64(time.Now().UnixMilli() + attempt)}
		history.record(task)
	}
	if chosen != "abca" {
		t.Errorf("the attempts were on %s", chosen)
	}
}
