package raftkv

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"raft-kv.example/raftkv/internal/identity"
	pb "raft-kv.example/raftkv/raftkvpb"
)

// startedTasksStep is explained in started_tasks.rs, whose test runs the same scenarios.
type startedTasksStep struct {
	Task *struct {
		Desired, Reported, Claim string
		Created                  uint64
	}
	Report   string
	Restart  bool
	Journal  *string
	Expected []string
}

func readTable(t *testing.T, path string, table any) {
	content, err := os.ReadFile(path)
	if err := errors.Join(err, json.Unmarshal(content, table)); err != nil {
		t.Fatal(err)
	}
}

func stateNamed(name string) TaskState {
	return TaskState(pb.TaskState_value["TASK_STATE_"+strings.ToUpper(name)])
}

// update returns what a worker does after an update that contains the step's task, or no task.
func (step startedTasksStep) update(started *startedTasks) (actions []string) {
	tasks := map[string]*AssignedTask{}
	if task := step.Task; task != nil {
		tasks["t"] = &AssignedTask{
			Id: "t", Service: "web", Slot: 1, Spec: []byte("spec"), Created: max(task.Created, 1),
			Desired: stateNamed(task.Desired), Reported: stateNamed(task.Reported),
			Labels: map[string]string{claimLabel: task.Claim},
		}
	}

	var changes Changes
	unwanted := started.decide(&changes, tasks)
	counts := []int{len(changes.Start), len(changes.Stop), len(changes.Inherited), len(changes.Removed), len(unwanted)}
	for at, action := range []string{"start", "stop", "inherit", "remove", "end unstarted"} {
		actions = append(actions, slices.Repeat([]string{action}, counts[at])...)
	}
	return actions
}

func (step startedTasksStep) report(started *startedTasks) (actions []string) {
	status := &pb.WorkerTaskStatus{Id: "t", State: stateNamed(step.Report)}
	if started.report(status) {
		actions = append(actions, fmt.Sprint("send for ", status.Created))
	}
	if started.hasReleased() {
		actions = append(actions, "release")
	}
	return actions
}

func TestTheScenariosForStartedTasks(t *testing.T) {
	var scenarios map[string][]startedTasksStep
	readTable(t, "../crates/grpc/testdata/started_tasks.json", &scenarios)

	for name, steps := range scenarios {
		dir, started := identity.Dir(t.TempDir()), newStartedTasks()
		for number, step := range steps {
			err := writeStartedTasks(dir, started.claims())

			var actions []string
			switch {
			case step.Restart:
				started, err = readStartedTasks(dir)
			case step.Journal != nil:
				journal, _ := os.ReadFile(dir.Path(startedFile))
				actions, step.Expected = []string{hex.EncodeToString(journal)}, []string{*step.Journal}
			case step.Report != "":
				actions = step.report(started)
			default:
				actions = step.update(started)
			}

			if err != nil || !slices.Equal(actions, step.Expected) {
				t.Errorf("%s, step %d: %q (%v), not %q", name, number, actions, err, step.Expected)
			}
		}
	}
}
