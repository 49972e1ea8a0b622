// A manager that keeps the replicas of each service running, and deploys one replica at a time.
//
// Usage: RAFT_KV_TOKEN=… manager NAME HOST:2379
package main

import (
	"context"
	"errors"
	"log"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"raft-kv.example/raftkv"
)

// Service is the spec of a service. The spec of each of its tasks is the command.
type Service struct {
	Command  string `json:"command"`
	Replicas uint64 `json:"replicas"`
}

var services = raftkv.Kind[Service]{
	Name:    "service",
	Indexes: []raftkv.Index{{Name: "replicas", Path: "/replicas"}},
}

const (
	// restartDelay is how long a task that has ended keeps its slot, so that a crash loop is slow.
	restartDelay = 2 * time.Second
	// maxNewTasks is the most that one call starts. That is a change, so there is another call.
	maxNewTasks = 1000
)

// reconcile runs on the leader whenever a service, its tasks or a worker has changed.
func reconcile(ctx context.Context, leader *raftkv.Leader, id string) (raftkv.Result, error) {
	service, err := services.Cached(leader, id)
	if errors.Is(err, raftkv.ErrNotFound) {
		// A claimed task that runs stays: its service may be newer than a restored backup.
		return raftkv.Result{}, deleteTasks(ctx, leader, id, func(task *raftkv.Task) bool {
			return !raftkv.IsClaimed(task) || raftkv.HasEnded(task)
		})
	} else if err != nil {
		return raftkv.Result{}, err
	}

	s := scheduler{leader, id, service.Spec}
	for _, step := range []func(context.Context) error{s.adopt, s.removeLost, s.replaceOne, s.fillSlots} {
		if err := step(ctx); err != nil {
			return raftkv.Result{}, err
		}
	}

	tasks := leader.TasksOf(id)
	if slices.ContainsFunc(tasks, raftkv.HasEnded) {
		return raftkv.Result{RequeueAfter: restartDelay}, nil
	}
	isComplete := uint64(len(tasks)) == s.Replicas && !slices.ContainsFunc(tasks, s.isOutdated)
	return raftkv.Result{Settled: isComplete}, nil
}

// scheduler decides about one service. Each step sees the writes of the earlier ones.
type scheduler struct {
	leader *raftkv.Leader
	id     string
	Service
}

func (s scheduler) newTask(slot uint64, worker string) *raftkv.Task {
	return raftkv.NewTask(s.id, slot, worker, []byte(s.Command))
}

func (s scheduler) isOutdated(task *raftkv.Task) bool { return string(task.Spec) != s.Command }

// adopt keeps the tasks that workers have named after a restore, if they match the service.
func (s scheduler) adopt(ctx context.Context) error {
	return s.leader.ResolveClaims(ctx, s.id, func(slot uint64, worker *raftkv.Worker) *raftkv.Task {
		if slot > s.Replicas || !raftkv.IsActive(worker) {
			return nil
		}
		return s.newTask(slot, worker.Id)
	})
}

// removeLost deletes the tasks that no longer fill a slot.
func (s scheduler) removeLost(ctx context.Context) error {
	// After a restore, a slot can have two tasks. The later one has replaced the other.
	kept := map[uint64]string{}
	for _, task := range s.leader.TasksOf(s.id) {
		if !s.isLost(task) {
			kept[task.Slot] = task.Id
		}
	}

	isLost := func(task *raftkv.Task) bool { return kept[task.Slot] != task.Id }
	return deleteTasks(ctx, s.leader, s.id, isLost)
}

func (s scheduler) isLost(task *raftkv.Task) bool {
	age := time.Since(time.UnixMilli(int64(task.Created)))
	mayRestart := raftkv.HasEnded(task) && age.Abs() > restartDelay
	// An outdated task that runs is replaced in its turn.
	isUseless := s.isOutdated(task) && !isRunning(task)

	return task.Slot > s.Replicas || s.leader.HasLostWorker(task) || mayRestart || isUseless
}

// replaceOne deletes one outdated task, while all slots run and a worker can take the new one.
func (s scheduler) replaceOne(ctx context.Context) error {
	tasks := s.leader.TasksOf(s.id)
	outdated := slices.IndexFunc(tasks, s.isOutdated)
	isIdle := func(task *raftkv.Task) bool { return !isRunning(task) }

	if outdated < 0 || uint64(len(tasks)) < s.Replicas || slices.ContainsFunc(tasks, isIdle) ||
		!slices.ContainsFunc(s.leader.Workers(), raftkv.TakesTasks) {
		return nil
	}
	return s.leader.Apply(ctx, raftkv.DeleteTask(tasks[outdated]))
}

// fillSlots starts a task in each slot that has none, on the workers with the fewest tasks.
func (s scheduler) fillSlots(ctx context.Context) error {
	filled := map[uint64]bool{}
	for _, task := range s.leader.TasksOf(s.id) {
		filled[task.Slot] = true
	}

	var empty []uint64
	for slot := uint64(1); slot <= s.Replicas && len(empty) < maxNewTasks; slot++ {
		if !filled[slot] {
			empty = append(empty, slot)
		}
	}

	var changes []*raftkv.Change
	for slot, worker := range s.leader.PlaceSlots(s.id, empty) {
		changes = append(changes, raftkv.CreateTask(s.newTask(slot, worker)))
	}
	return s.leader.Apply(ctx, changes...)
}

func deleteTasks(ctx context.Context, leader *raftkv.Leader, service string, which func(*raftkv.Task) bool) error {
	var changes []*raftkv.Change
	for _, task := range leader.TasksOf(service) {
		if which(task) {
			changes = append(changes, raftkv.DeleteTask(task))
		}
	}
	return leader.Apply(ctx, changes...)
}

func isRunning(task *raftkv.Task) bool { return task.Status.GetState() == raftkv.Running }

func run(name string, endpoints []string) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	client, err := raftkv.Connect(ctx, raftkv.Config{
		Dir:       "data/" + name,
		Name:      name,
		Endpoints: endpoints,
		Token:     os.Getenv("RAFT_KV_TOKEN"),
	})
	if err != nil {
		return err
	}
	defer client.Close()

	controller := raftkv.Controller{Name: "scheduler", For: services, Concurrency: 4, Reconcile: reconcile}
	return controller.Run(ctx, client)
}

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: RAFT_KV_TOKEN=… manager NAME HOST:2379")
	}
	if err := run(os.Args[1], os.Args[2:]); err != nil {
		log.Fatal(err)
	}
}
