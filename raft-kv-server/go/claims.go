package raftkv

import (
	"context"

	"google.golang.org/protobuf/proto"

	pb "raft-kv.example/raftkv/raftkvpb"
)

// ResolveClaims adopts the tasks of a service for which [IsClaimed] is true. There are none, except
// after a restore. Call it before you decide anything else about the service.
//
// wanted returns the task that you would create in a slot, or nil if you would not place it on this
// worker. Ignore the worker's state, because it has only just returned. A claim is adopted if it has
// the wanted spec. Otherwise it stays without a spec, and you should replace it like a task of an
// earlier release.
//
// Afterwards, a slot can contain both an adopted task and the task that it had replaced. Only your
// scheduler knows whether a slot may have several tasks, so it has to remove duplicates. Keep the
// task that was created last.
func (l *Leader) ResolveClaims(
	ctx context.Context, service string, wanted func(slot uint64, worker *Worker) *Task,
) error {
	var adoptions []*Change
	for _, claim := range l.TasksOf(service) {
		isOpen := IsClaimed(claim) && claim.Desired <= Running
		worker := l.Worker(claim.Node)
		if !isOpen || worker == nil {
			continue
		}

		task := proto.CloneOf(wanted(claim.Slot, worker))
		if task != nil && specDigest(task.Spec) == claim.Labels[claimLabel] {
			task.Id = claim.Id
			adoptions = append(adoptions, &Change{Change: &pb.Change_Adopt{Adopt: task}})
		}
	}
	return l.Apply(ctx, adoptions...)
}
