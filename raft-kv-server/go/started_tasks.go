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
type startedTasks map[string]*startedTask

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
		Service:    task.Service,
		Slot:       task.Slot,
		SpecDigest: cmp.Or(task.Labels[claimLabel], specDigest(task.Spec)),
		State:      Assigned,
	}
	return &startedTask{claim, told}
}

func (t *startedTask) mayRun() bool { return t.told != toldToStop && t.claim.State <= Running }

func readStartedTasks(dir identity.Dir) (startedTasks, error) {
	content, err := os.ReadFile(dir.Path(startedFile))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	var claims pb.WorkerClaims
	if err := proto.Unmarshal(content, &claims); err != nil {
		return nil, fmt.Errorf("%s is damaged; stop this worker's tasks, and remove it: %w",
			dir.Path(startedFile), err)
	}

	started := startedTasks{}
	for _, claim := range claims.Tasks {
		started[claim.Id] = &startedTask{claim, toldNothing}
	}
	return started, nil
}

func writeStartedTasks(dir identity.Dir, claims []*pb.WorkerClaim) error {
	content, err := proto.Marshal(&pb.WorkerClaims{Tasks: claims})
	if err != nil {
		return err
	}
	return dir.Write(startedFile, content)
}

// claims returns copies of all, those that have not ended first.
func (s startedTasks) claims() (all []*pb.WorkerClaim) {
	for _, task := range s {
		all = append(all, proto.CloneOf(task.claim))
	}
	slices.SortFunc(all, func(a, b *pb.WorkerClaim) int { return cmp.Compare(a.State, b.State) })
	return all
}

// reported notes a state that this worker has reported.
func (s startedTasks) reported(id string, state TaskState) {
	if task := s[id]; task != nil && state < Remove {
		task.claim.State = max(task.claim.State, state)
	}
}

// decide adds to changes what the program must do, now that the worker has these tasks. It returns
// those that are to end, and were never started.
func (s startedTasks) decide(changes *Changes, tasks map[string]*AssignedTask) (unwanted []string) {
	for _, id := range slices.Sorted(maps.Keys(s)) {
		if tasks[id] != nil {
			continue
		}
		if s[id].mayRun() {
			changes.Stop = append(changes.Stop, id)
		}
		changes.Removed = append(changes.Removed, id)
		delete(s, id)
	}

	for _, id := range slices.Sorted(maps.Keys(tasks)) {
		task := tasks[id]
		if hasBegun(task) {
			// The record of the earlier process may be lost.
			if s[id] == nil {
				s[id] = newStartedTask(task, toldNothing)
			}
			s.reported(id, task.Reported)
		}

		isWanted, isOpen := task.Desired <= Running, task.Reported <= Running
		switch started := s[id]; {
		case started == nil && isOpen && task.Desired == Running:
			s[id] = newStartedTask(task, toldItRuns)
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
