package raftkv_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"raft-kv.example/raftkv"
	pb "raft-kv.example/raftkv/raftkvpb"
)

// scheduler fills the slots of each service. It panics for the image "panic".
type scheduler struct {
	leader  atomic.Pointer[raftkv.Leader]
	created atomic.Int64
	stop    func()
}

func startScheduler(t *testing.T, client *raftkv.Client) *scheduler {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	s := &scheduler{stop: func() { cancel(); running.Wait() }}
	t.Cleanup(s.stop)

	controller := raftkv.Controller{Name: "scheduler", For: services, Concurrency: 2, Reconcile: s.reconcile}
	running.Go(func() {
		if err := controller.Run(ctx, client); err != nil {
			t.Error(err)
		}
	})
	return s
}

func (s *scheduler) reconcile(ctx context.Context, leader *raftkv.Leader, id string) (raftkv.Result, error) {
	s.leader.Store(leader)
	service, err := services.Cached(leader, id)
	if errors.Is(err, raftkv.ErrNotFound) {
		return raftkv.Result{}, nil
	} else if err != nil {
		return raftkv.Result{}, err
	}
	if service.Spec.Image == "panic" {
		panic("on request")
	}

	newTask := func(slot uint64, worker string) *raftkv.Task {
		return raftkv.NewTask(id, slot, worker, []byte(service.Spec.Image))
	}
	wanted := func(slot uint64, worker *raftkv.Worker) *raftkv.Task { return newTask(slot, worker.Id) }
	if err := leader.ResolveClaims(ctx, id, wanted); err != nil {
		return raftkv.Result{}, err
	}

	var changes []*raftkv.Change
	slot := uint64(len(leader.TasksOf(id)))
	for worker := range leader.Placements() {
		if slot++; slot > service.Spec.Replicas {
			break
		}
		changes = append(changes, raftkv.CreateTask(newTask(slot, worker)))
	}
	s.created.Add(int64(len(changes)))
	return raftkv.Result{}, leader.Apply(ctx, changes...)
}

func tasksOf(t *testing.T, client *raftkv.Client, service string) (tasks []*raftkv.Task) {
	request := &pb.ListTasksRequest{By: &pb.ListTasksRequest_Service{Service: service}}
	for {
		page, err := pb.NewTaskServiceClient(client).ListTasks(within(t), request)
		if err != nil {
			return nil
		}
		if tasks, request.After = append(tasks, page.Tasks...), page.Next; len(page.Next) == 0 {
			return tasks
		}
	}
}

func awaitTasks(t *testing.T, client *raftkv.Client, service string, count int) {
	t.Helper()
	eventually(t, fmt.Sprintf("%s has %d tasks", service, count), func() bool {
		return len(tasksOf(t, client, service)) == count
	})
}

func TestALargeServiceIsScheduledOnce(t *testing.T) {
	c := startCluster(t, 1)
	client := c.connect("manager")
	c.startAgent(c.config("worker", "worker"))
	scheduler := startScheduler(t, client)

	createService(t, client, "large", service{Image: strings.Repeat("x", 10_000), Replicas: 260})
	createService(t, client, "small", service{Replicas: 1})
	awaitTasks(t, client, "large", 260)
	awaitTasks(t, client, "small", 1)
	if created := scheduler.created.Load(); created != 261 {
		t.Errorf("it has decided to create %d tasks", created)
	}

	// A transaction has a limit for what it deletes, too.
	leader := scheduler.leader.Load()
	check(t, services.Delete(within(t), leader, must(services.Cached(leader, "large"))(t)))
	var deletions []*raftkv.Change
	for _, task := range leader.TasksOf("large") {
		deletions = append(deletions, raftkv.DeleteTask(task))
	}
	check(t, leader.Apply(within(t), deletions...))
	if left := len(leader.TasksOf("large")); left > 0 {
		t.Errorf("the cache still has %d tasks", left)
	}
}

func controllerAlerts(t *testing.T, client *raftkv.Client) []*pb.AlertRecord {
	all := must(pb.NewAlertServiceClient(client).ListAlerts(within(t), &pb.ListAlertsRequest{}))(t).Alerts
	isOther := func(alert *pb.AlertRecord) bool { return alert.Cause != pb.AlertCause_ALERT_CAUSE_CONTROLLER_FAILING }
	return slices.DeleteFunc(all, isOther)
}

func TestAFailingServiceHasAnAlertAndStopsNoOther(t *testing.T) {
	c := startCluster(t, 1)
	client := c.connect("manager")
	c.startAgent(c.config("worker", "worker"))
	startScheduler(t, client)

	bad := createService(t, client, "bad", service{Image: "panic", Replicas: 1})
	eventually(t, "there is an alert", func() bool { return len(controllerAlerts(t, client)) == 1 })
	createService(t, client, "good", service{Replicas: 1})
	awaitTasks(t, client, "good", 1)

	// The members check their own alerts in the meantime, and must leave this one alone.
	time.Sleep(6 * time.Second)
	alerts := controllerAlerts(t, client)
	if len(alerts) != 1 || alerts[0].Text != "the controller scheduler fails for service bad: panic: on request" {
		t.Fatalf("the alerts are %v", alerts)
	}

	bad.Spec.Image = "mended"
	check(t, services.Update(within(t), client, bad))
	awaitTasks(t, client, "bad", 1)
	eventually(t, "the alert has ended", func() bool { return len(controllerAlerts(t, client)) == 0 })
}

func TestCallsThatNeverEndHaveAlertsAndStopNoOtherService(t *testing.T) {
	c := startCluster(t, 1)
	client := c.connect("manager")
	for _, name := range []string{"blocks", "writes"} {
		createService(t, client, name, service{})
	}

	var leaders, called sync.Map
	reconcile := func(ctx context.Context, leader *raftkv.Leader, id string) (_ raftkv.Result, err error) {
		leaders.Store(leader, true)
		called.Store(id, true)
		if id == "blocks" {
			<-t.Context().Done()
		}
		for id == "writes" && err == nil {
			err = services.SetStatus(ctx, leader, id, []byte(time.Now().String()))
		}
		return raftkv.Result{}, err
	}
	controller := raftkv.Controller{Name: "scheduler", For: services, Timeout: 200 * time.Millisecond, Reconcile: reconcile}
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { _ = controller.Run(t.Context(), client) })

	eventually(t, "there are two alerts", func() bool { return len(controllerAlerts(t, client)) == 2 })
	createService(t, client, "good", service{})
	eventually(t, "the good service is reconciled", func() bool { _, found := called.Load("good"); return found })

	terms := 0
	for range leaders.Range {
		terms++
	}
	if terms != 1 {
		t.Errorf("there were %d terms", terms)
	}
}

func TestAHungFollowerDoesNotEvenEndTheTerm(t *testing.T) {
	c := startCluster(t, 3)
	client := c.connect("manager")
	c.startAgent(c.config("worker", "worker"))
	scheduler := startScheduler(t, client)
	createService(t, client, "before", service{Replicas: 1})
	awaitTasks(t, client, "before", 1)
	leader := scheduler.leader.Load()

	hung := c.memberAt(client.Member())
	other := c.members[(slices.Index(c.members, hung)+1)%3]
	c.cli("move-leader", other.name)
	hung.pause(t)

	eventually(t, "the client has left", func() bool { return client.Member() != hung.clientAddr })
	createService(t, client, "after", service{Replicas: 1})
	awaitTasks(t, client, "after", 1)
	if scheduler.leader.Load() != leader {
		t.Error("it took another election")
	}
}

func TestAStandbyTakesOverAndTheFormerLeaderIsFenced(t *testing.T) {
	c := startCluster(t, 1)
	client := c.connect("first")
	c.startAgent(c.config("worker", "worker"))
	first := startScheduler(t, client)
	createService(t, client, "web", service{Replicas: 2})
	awaitTasks(t, client, "web", 2)

	second := startScheduler(t, c.connect("second"))
	first.stop()
	eventually(t, "the second one leads", func() bool { return second.leader.Load() != nil })

	former := first.leader.Load()
	expectError(t, former.Apply(within(t), raftkv.DeleteTask(former.TasksOf("web")[0])), raftkv.ErrFenced)
	if status := fmt.Sprint(c.cli("status")); second.created.Load() > 0 || !strings.Contains(status, "second") {
		t.Errorf("the second one has created %d tasks, and the status is %s", second.created.Load(), status)
	}
}

func TestAStandbyEndsWithoutAnyMember(t *testing.T) {
	c := startCluster(t, 1)
	client := c.connect("manager")
	schedulers := []*scheduler{startScheduler(t, client), startScheduler(t, client)}
	eventually(t, "both are candidates", func() bool {
		return must(client.Etcd().Get(within(t), "scheduler/", clientv3.WithPrefix()))(t).Count == 2
	})

	c.members[0].kill()
	for _, scheduler := range schedulers {
		scheduler.stop()
	}
}

func TestARestoreKeepsNewerTasks(t *testing.T) {
	c := startCluster(t, 1)
	client, only := c.connect("manager"), c.members[0]
	agent, _ := c.startAgent(c.config("worker", "worker"))
	createService(t, client, "web", service{Image: "v1", Replicas: 1})

	key, backup := filepath.Join(c.dir, "key"), filepath.Join(c.dir, "backup")
	must(run("backup", "key", key))(t)
	c.cli("backup", "create", backup, "--key-file", key)
	startScheduler(t, client)
	id := until(t, agent, starts).Start[0].Id
	agent.Report(id, raftkv.Status{State: raftkv.Running})

	only.kill()
	check(t, os.RemoveAll(only.dir))
	must(run("backup", "restore", backup, "--key-file", key, "--data-dir", only.dir, "--name", only.name,
		"--listen-addr", only.peerAddr, "--etcd-addr", only.clientAddr))(t)
	c.start(only)

	eventually(t, "the task is adopted", func() bool {
		tasks := tasksOf(t, client, "web")
		return len(tasks) == 1 && tasks[0].Id == id && string(tasks[0].Spec) == "v1"
	})
	until(t, agent, func(changes raftkv.Changes) bool {
		return len(changes.Start)+len(changes.Stop) == 0 && string(changes.Tasks[id].GetSpec()) == "v1"
	})
}
