package raftkv

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "raft-kv.example/raftkv/raftkvpb"
)

// ResolveClaims settles the tasks of a service that [IsClaimed]. There are none, except after a
// restore. Call it before you decide anything else about the service.
//
// wanted returns the task that you would create in a slot, or nil if you would not place it on this
// worker. Ignore the worker's state: it has only just returned.
//
//   - If a ready worker has confirmed the stored task of a slot, the slot's claims are deleted.
//     The same holds if that task is complete, and no claim has the wanted spec.
//   - Otherwise one claim stays, and the older records of the slot are deleted.
//   - That claim is adopted if it has the wanted spec. If not, it stays without a spec. Replace it
//     like any task of another release.
func (l *Leader) ResolveClaims(
	ctx context.Context, service string, wanted func(slot uint64, worker *Worker) *Task,
) error {
	tasks := l.TasksOf(service)
	slots := map[uint64][]*Task{}
	if slices.ContainsFunc(tasks, isOpenClaim) {
		for _, task := range tasks {
			slots[task.Slot] = append(slots[task.Slot], task)
		}
	}

	adoption := func(claim *Task) *Change {
		worker := l.Worker(claim.Node)
		if worker == nil {
			return nil
		}
		task := proto.CloneOf(wanted(claim.Slot, worker))
		if task == nil || specDigest(task.Spec) != claim.Labels[claimLabel] {
			return nil
		}
		task.Id = claim.Id
		return &Change{Change: &pb.Change_Adopt{Adopt: task}}
	}

	var changes []*Change
	for _, slot := range slots {
		changes = append(changes, l.resolveSlot(slot, adoption)...)
	}
	return l.Apply(ctx, changes...)
}

// resolveSlot has the rules of claims.rs in the Rust crate.
func (l *Leader) resolveSlot(slot []*Task, adoption func(*Task) *Change) (changes []*Change) {
	claims := filter(slot, isOpenClaim)
	if len(claims) == 0 {
		return nil
	}

	rank := func(claim *Task) (rank int) {
		if !HasEnded(claim) {
			rank += 2
		}
		if adoption(claim) != nil {
			rank++
		}
		return rank
	}
	best := slices.MaxFunc(claims, func(a, b *Task) int { return rank(a) - rank(b) })

	// A later record is the manager's own replacement.
	older := filter(slot, func(task *Task) bool { return !IsClaimed(task) && task.Version < best.Version })
	isConfirmed := func(task *Task) bool {
		return !HasEnded(task) && task.Desired <= Running &&
			l.Worker(task.Node).GetState() == pb.NodePresence_NODE_READY
	}
	// Without its record, the job would run again.
	isDone := len(older) > 0 && older[len(older)-1].GetStatus().GetState() == Complete
	adopted := adoption(best)
	if slices.ContainsFunc(older, isConfirmed) || (isDone && adopted == nil) {
		older, best, adopted = nil, nil, nil
	}

	for _, task := range slices.Concat(older, claims) {
		if task != best {
			changes = append(changes, DeleteTask(task))
		}
	}
	if adopted != nil {
		changes = append(changes, adopted)
	}
	return changes
}

// isOpenClaim reports whether a task is claimed, and no manager has ended it.
func isOpenClaim(task *Task) bool { return IsClaimed(task) && task.Desired <= Running }

func filter(tasks []*Task, keep func(*Task) bool) []*Task {
	return slices.DeleteFunc(slices.Clone(tasks), func(task *Task) bool { return !keep(task) })
}
