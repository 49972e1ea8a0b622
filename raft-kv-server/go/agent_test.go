package raftkv_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"raft-kv.example/raftkv"
	pb "raft-kv.example/raftkv/raftkvpb"
)

func createTask(t *testing.T, client *raftkv.Client, task *raftkv.Task) string {
	t.Helper()
	return must(pb.NewTasksClient(client).Create(within(t), &pb.CreateTaskRequest{Task: task}))(t).Task.Id
}

func storedTask(t *testing.T, client *raftkv.Client, id string) *raftkv.Task {
	t.Helper()
	return must(pb.NewTasksClient(client).Get(within(t), &pb.GetTaskRequest{Id: id}))(t).Task
}

// until returns the first changes that are wanted. The earlier ones must not start or stop anything.
func until(t *testing.T, agent *raftkv.Agent, isWanted func(raftkv.Changes) bool) raftkv.Changes {
	t.Helper()
	for ctx := within(t); ; {
		changes := must(agent.Next(ctx))(t)
		if isWanted(changes) {
			return changes
		}
		if len(changes.Start)+len(changes.Stop) > 0 {
			t.Fatalf("unexpected changes: %+v", changes)
		}
	}
}

func starts(changes raftkv.Changes) bool { return len(changes.Start) > 0 }

func TestATaskGetsItsSecretAndItsEndIsStored(t *testing.T) {
	c := startCluster(t, 1)
	client := c.connect("manager")
	agent, _ := c.startAgent(c.config("worker", "worker"))

	secrets := raftkv.Kind[[]byte]{Name: "secret"}
	password := &raftkv.Object[[]byte]{Name: "password", Spec: []byte("open sesame")}
	check(t, secrets.Create(within(t), client, password))
	task := raftkv.NewTask("job", 1, agent.ID(), []byte("spec"))
	task.Refs = []*raftkv.Ref{secrets.Ref(password.ID)}
	id := createTask(t, client, task)

	secret := until(t, agent, starts).Objects[raftkv.ObjectKey{Kind: "secret", ID: password.ID}]
	if string(secret.GetSpec()) != "open sesame" {
		t.Errorf("the secret is %v", secret)
	}

	// The report is made while no member runs, and has a text that can't be sent as it is.
	c.members[0].kill()
	why := errors.New("\xff" + strings.Repeat("é", 1<<20))
	agent.Report(id, raftkv.Status{State: raftkv.Failed, Err: why, ExitCode: new(uint32(3))})
	agent.Report(id, raftkv.Status{State: raftkv.Running})
	c.start(c.members[0])
	check(t, agent.Flush(within(t)))

	if status := storedTask(t, client, id).Status; status.State != raftkv.Failed || status.GetExitCode() != 3 {
		t.Errorf("the status is %v with the exit code %d", status.State, status.GetExitCode())
	}
}

func TestARestartedWorkerStartsNoTaskAgain(t *testing.T) {
	c := startCluster(t, 1)
	client, config := c.connect("manager"), c.config("worker", "worker")
	agent, _ := c.startAgent(config)
	id := createTask(t, client, raftkv.NewTask("job", 1, agent.ID(), nil))

	_, err := raftkv.StartAgent(within(t), config, nil)
	expectError(t, err, raftkv.ErrRejected)

	// It ends before it has reported anything.
	until(t, agent, starts)
	agent.Close()

	// The task may have outlived it, and no member responds.
	c.members[0].pause(t)
	agent = must(raftkv.StartAgent(within(t), config, nil))(t)
	until(t, agent, func(changes raftkv.Changes) bool { return changes.Lost })
	agent.Close()
	c.members[0].resume(t)

	_, changes := c.startAgent(config)
	if len(changes.Start) > 0 || !slices.Equal(changes.Inherited, []string{id}) {
		t.Errorf("after the restart: %+v", changes)
	}
}

func TestALostSessionIsReportedAndResumed(t *testing.T) {
	c := startCluster(t, 1)
	client := c.connect("manager")
	agent, _ := c.startAgent(c.config("worker", "worker"))

	c.members[0].pause(t)
	until(t, agent, func(changes raftkv.Changes) bool { return changes.Lost })
	c.members[0].resume(t)

	eventually(t, "it has a session", func() bool { return agent.Member() != "" })
	createTask(t, client, raftkv.NewTask("job", 1, agent.ID(), nil))
	until(t, agent, starts)
}

func TestAWorkerLearnsThatItWasCopiedOrRemoved(t *testing.T) {
	c := startCluster(t, 1)
	config := c.config("worker", "worker")
	original, _ := c.startAgent(config)

	twin := config
	twin.Dir = filepath.Join(t.TempDir(), "twin")
	check(t, os.CopyFS(twin.Dir, os.DirFS(config.Dir)))
	copied := must(raftkv.StartAgent(within(t), twin, nil))(t)
	defer copied.Close()

	ends := make(chan error, 2)
	for _, agent := range []*raftkv.Agent{original, copied} {
		ctx := within(t)
		go func() {
			var err error
			for err == nil {
				_, err = agent.Next(ctx)
			}
			ends <- err
		}()
	}
	expectError(t, <-ends, raftkv.ErrSessionTaken)

	c.cli("node", "rm", original.ID())
	if err := <-ends; !errors.Is(err, raftkv.ErrSessionTaken) { // both may have given up at once
		expectError(t, err, raftkv.ErrRemoved)
	}
}
