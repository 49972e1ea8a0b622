package raftkv

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"

	"google.golang.org/protobuf/proto"

	"raft-kv.example/raftkv/internal/identity"
	pb "raft-kv.example/raftkv/raftkvpb"
)

// startedFile has one WorkerClaims message. It is written before any task in it starts.
const startedFile = "started"

// startedTasks has the tasks that must never be started again. Each stays until the managers remove
// it. The Rust crate has the same rules, in started_tasks.rs.
//
// A task is identified by its ID together with its creation time, because a manager may use an ID
// again. The program knows tasks only by their IDs. A new task is therefore held back until the
// program has reported the end of the previous task with that ID.
type startedTasks struct {
	byID map[string]*startedTask
	// known has the creation time of each task that the program has been told about, started or not.
	known map[string]uint64
	// stopping has the IDs of removed tasks whose end the program has not reported yet.
	stopping map[string]bool
	// heldBack has the IDs of tasks that wait for a previous task with the same ID.
	heldBack []string
}

// A program that never reports the end of removed tasks must not run out of memory.
const maxStopping = 10_000

func newStartedTasks(claims ...*pb.WorkerClaim) *startedTasks {
	started := &startedTasks{byID: map[string]*startedTask{}, stopping: map[string]bool{}}
	for _, claim := range claims {
		started.byID[claim.Id] = &startedTask{claim, toldNothing}
	}
	return started
}

type startedTask struct {
	claim *pb.WorkerClaim
	told  told
}

// told is what this process has told its program about a task.
type told int

const (
	toldNothing told = iota
	toldItRuns
	toldToStop
)

func newStartedTask(task *AssignedTask, told told) *startedTask {
	claim := &pb.WorkerClaim{
		Id:         task.Id,
		Created:    task.Created,
		Service:    task.Service,
		Slot:       task.Slot,
		SpecDigest: cmp.Or(task.Labels[claimLabel], specDigest(task.Spec)),
		State:      Assigned,
	}
	return &startedTask{claim, told}
}

func (t *startedTask) mayRun() bool { return t.told != toldToStop && t.claim.State <= Running }

func readStartedTasks(dir identity.Dir) (*startedTasks, error) {
	content, err := os.ReadFile(dir.Path(startedFile))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	var claims pb.WorkerClaims
	if err := proto.Unmarshal(content, &claims); err != nil {
		return nil, fmt.Errorf("%s is damaged; stop this worker's tasks, and remove it: %w",
			dir.Path(startedFile), err)
	}
	return newStartedTasks(claims.Tasks...), nil
}

func writeStartedTasks(dir identity.Dir, claims []*pb.WorkerClaim) error {
	content, err := proto.Marshal(&pb.WorkerClaims{Tasks: claims})
	if err != nil {
		return err
	}
	return dir.Write(startedFile, content)
}

// claims returns copies of all, those that have not ended first.
func (s *startedTasks) claims() (all []*pb.WorkerClaim) {
	for _, task := range s.byID {
		all = append(all, proto.CloneOf(task.claim))
	}
	slices.SortFunc(all, func(a, b *pb.WorkerClaim) int { return cmp.Compare(a.State, b.State) })
	return all
}

// report notes a status that the program has reported, and completes it for the managers. It returns
// false if they have removed the task.
func (s *startedTasks) report(status *pb.WorkerTaskStatus) bool {
	if s.stopping[status.Id] {
		if status.State > Running {
			delete(s.stopping, status.Id)
		}
		return false
	}

	s.advance(status.Id, status.State)
	status.Created = s.known[status.Id]
	if task := s.byID[status.Id]; task != nil {
		status.Created = task.claim.Created
	}
	return true
}

// hasReleased reports whether a task that was held back can be started now, so that decide is due.
func (s *startedTasks) hasReleased() bool {
	return slices.ContainsFunc(s.heldBack, func(id string) bool { return !s.stopping[id] })
}

func (s *startedTasks) advance(id string, state TaskState) {
	if task := s.byID[id]; task != nil && state < Remove {
		task.claim.State = max(task.claim.State, state)
	}
}

// removeMissing lists the tasks that are gone, or whose ID now stands for another task, in changes.
func (s *startedTasks) removeMissing(changes *Changes, tasks map[string]*AssignedTask) {
	for _, id := range slices.Sorted(maps.Keys(s.byID)) {
		started := s.byID[id]
		if task := tasks[id]; task != nil && task.Created == started.claim.Created {
			continue
		}

		if started.mayRun() {
			changes.Stop = append(changes.Stop, id)
		}
		if started.claim.State <= Running && len(s.stopping) < maxStopping {
			s.stopping[id] = true
		}
		changes.Removed = append(changes.Removed, id)
		delete(s.byID, id)
		delete(s.known, id)
	}

	// The program may have prepared a task that it has never started.
	for id, created := range s.known {
		if task := tasks[id]; task == nil || task.Created != created {
			changes.Removed = append(changes.Removed, id)
		}
	}
	slices.Sort(changes.Removed)
}

// decide adds to changes what the program must do, now that the worker has these tasks. It returns
// the tasks that should stop but were never started.
func (s *startedTasks) decide(changes *Changes, tasks map[string]*AssignedTask) (unwanted []string) {
	s.removeMissing(changes, tasks)
	s.known, s.heldBack = map[string]uint64{}, nil

	for _, id := range slices.Sorted(maps.Keys(tasks)) {
		// No ID is both removed and started in the same changes, so their order does not matter.
		if _, isRemoved := slices.BinarySearch(changes.Removed, id); isRemoved || s.stopping[id] {
			s.heldBack = append(s.heldBack, id)
			continue
		}

		task := tasks[id]
		s.known[id] = task.Created
		if hasBegun(task) {
			// The record of the earlier process may be lost.
			if s.byID[id] == nil {
				s.byID[id] = newStartedTask(task, toldNothing)
			}
			s.advance(id, task.Reported)
		}

		isWanted, isOpen := task.Desired <= Running, task.Reported <= Running
		switch started := s.byID[id]; {
		case started == nil && isOpen && task.Desired == Running:
			s.byID[id] = newStartedTask(task, toldItRuns)
			changes.Start = append(changes.Start, task)
		case started == nil && isOpen && !isWanted:
			unwanted = append(unwanted, id)
		case started == nil:
		case started.mayRun() && !isWanted:
			started.told = toldToStop
			changes.Stop = append(changes.Stop, id)
		case started.told == toldNothing && isOpen:
			started.told = toldItRuns
			changes.Inherited = append(changes.Inherited, id)
		}
	}
	return unwanted
}

// hasBegun reports whether the managers know that this worker has started a task.
func hasBegun(task *AssignedTask) bool {
	return (task.Reported >= Starting && task.Reported < Remove) || task.Labels[claimLabel] != ""
}
