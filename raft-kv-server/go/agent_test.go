package raftkv_test

import (
	"crypto/tls"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"raft-kv.example/raftkv"
	pb "raft-kv.example/raftkv/raftkvpb"
)

func createTask(t *testing.T, client *raftkv.Client, task *raftkv.Task) string {
	t.Helper()
	return must(pb.NewTaskServiceClient(client).CreateTask(within(t), &pb.CreateTaskRequest{Task: task}))(t).Task.Id
}

func storedTask(t *testing.T, client *raftkv.Client, id string) *raftkv.Task {
	t.Helper()
	return must(pb.NewTaskServiceClient(client).GetTask(within(t), &pb.GetTaskRequest{Id: id}))(t).Task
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

func TestACopyOfAWorkerWaitsUntilTheOriginalHasClosed(t *testing.T) {
	c := startCluster(t, 1)
	client, config := c.connect("manager"), c.config("worker", "worker")
	original, _ := c.startAgent(config)

	twin := config
	twin.Dir = filepath.Join(t.TempDir(), "twin")
	check(t, os.CopyFS(twin.Dir, os.DirFS(config.Dir)))
	copied := must(raftkv.StartAgent(within(t), twin, nil))(t)
	defer copied.Close()

	eventually(t, "an alert names both processes", func() bool {
		list := must(pb.NewAlertServiceClient(client).ListAlerts(within(t), &pb.ListAlertsRequest{}))(t)
		return slices.ContainsFunc(list.Alerts, func(alert *pb.AlertRecord) bool {
			return alert.Cause == pb.AlertCause_ALERT_CAUSE_DUPLICATE_WORKER
		})
	})
	createTask(t, client, raftkv.NewTask("job", 1, original.ID(), nil))
	until(t, original, starts)

	original.Close()
	must(copied.Next(within(t)))(t)
}

func TestAWorkerThatCannotRecordTasksIsUnhealthyUntilItCan(t *testing.T) {
	c := startCluster(t, 1)
	client, config := c.connect("manager"), c.config("worker", "worker")
	agent, _ := c.startAgent(config)
	stored := func() *raftkv.Worker {
		return must(pb.NewTaskServiceClient(client).GetNode(within(t), &pb.GetNodeRequest{Id: agent.ID()}))(t).Node
	}

	// A file can't replace a directory.
	journal := filepath.Join(config.Dir, "started")
	check(t, os.Mkdir(journal, 0o700))
	id := createTask(t, client, raftkv.NewTask("job", 1, agent.ID(), nil))
	until(t, agent, func(changes raftkv.Changes) bool { return len(changes.Tasks) > 0 && !starts(changes) })
	check(t, agent.Flush(within(t)))

	if state := storedTask(t, client, id).Status.State; state != raftkv.Rejected {
		t.Errorf("the task is %v", state)
	}
	if worker := stored(); raftkv.TakesTasks(worker) || !strings.Contains(worker.Problem, journal) {
		t.Errorf("the worker is %v", worker)
	}

	check(t, os.Remove(journal))
	eventually(t, "it takes tasks again", func() bool { return raftkv.TakesTasks(stored()) })
	agent.Close()
	if raftkv.TakesTasks(stored()) {
		t.Error("it takes tasks after it has closed")
	}
}

func TestAnAdministratorAdmitsCallsAndRemovesAWorker(t *testing.T) {
	c := startCluster(t, 1)
	admin := must(raftkv.Connect(within(t), c.config("admin", "client", "--admin")))(t)
	defer admin.Close()

	config := c.config("worker", "worker")
	token, _, err := admin.CreateToken(within(t), raftkv.WorkerToken, time.Minute)
	check(t, err)
	config.Token = token
	agent, _ := c.startAgent(config)

	isAdmin := func(peer raftkv.Peer) bool { return peer == raftkv.Peer{ID: admin.ID(), Role: "client"} }
	isWorker := func(peer raftkv.Peer) bool { return peer == raftkv.Peer{ID: agent.ID(), Role: "worker"} }
	check(t, handshake(t, admin.TLSConfig(isWorker), agent.TLSConfig(isAdmin)))
	if handshake(t, c.connect("other").TLSConfig(isWorker), agent.TLSConfig(isAdmin)) == nil {
		t.Error("the worker has accepted another client")
	}
	anyone := func(raftkv.Peer) bool { return true }
	if handshake(t, startCluster(t, 1).connect("stranger").TLSConfig(anyone), agent.TLSConfig(anyone)) == nil {
		t.Error("nodes of different clusters have accepted each other")
	}

	check(t, admin.RevokeNode(within(t), agent.ID()))
	for ctx := within(t); err == nil; {
		_, err = agent.Next(ctx)
	}
	expectError(t, err, raftkv.ErrRemoved)
}

// handshake connects a client to a server, and returns the server's error.
func handshake(t *testing.T, client, server *tls.Config) error {
	listener := must(tls.Listen("tcp", "127.0.0.1:0", server))(t)
	defer listener.Close()
	go func() {
		if conn, err := tls.Dial("tcp", listener.Addr().String(), client); err == nil {
			io.Copy(io.Discard, conn)
			conn.Close()
		}
	}()

	conn := must(listener.Accept())(t)
	defer conn.Close()
	return conn.(*tls.Conn).HandshakeContext(within(t))
}
