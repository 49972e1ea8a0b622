// A manager that keeps the replicas of each service running. Usage: manager CERT_DIR HOST:2379...
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"log"
	"maps"
	"os"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"

	"raft-kv/certs"
	pb "raft-kv/raftkvpb"
)

const name = "scheduler"

type slot struct {
	service string
	number  uint64
}

// decide returns the changes that bring the tasks closer to the services.
func decide(services []*pb.StateObject, tasks []*pb.TaskRecord, nodes []*pb.NodeInfo) (changes []*pb.Change) {
	usable, load, wanted := map[string]bool{}, map[string]int{}, map[slot]string{}
	for _, node := range nodes {
		usable[node.Id] = node.State == pb.NodePresence_NODE_READY && node.Availability != pb.NodeAvailability_NODE_DRAIN
		if usable[node.Id] && node.Availability == pb.NodeAvailability_NODE_ACTIVE {
			load[node.Id] = 0
		}
	}
	for _, service := range services {
		var spec struct {
			Command  string
			Replicas uint64
		}
		if err := json.Unmarshal(service.Spec, &spec); err != nil {
			log.Printf("the service %s is left as it is: %v", service.Name, err)
			tasks = slices.DeleteFunc(tasks, func(task *pb.TaskRecord) bool { return task.Service == service.Key.Id })
			continue
		}
		for number := range spec.Replicas {
			wanted[slot{service.Key.Id, number + 1}] = spec.Command
		}
	}
	outdated, starting := map[string]string{}, map[string]bool{}
	for _, task := range tasks {
		command, isWanted := wanted[slot{task.Service, task.Slot}]
		isRunning := task.Status.State == pb.TaskState_TASK_RUNNING
		isStarting := task.Status.State < pb.TaskState_TASK_RUNNING && command == string(task.Spec)
		if !usable[task.Node] || !isWanted || !(isRunning || isStarting) {
			changes = append(changes, &pb.Change{Change: &pb.Change_DeleteTask{DeleteTask: task.Id}})
			continue
		}
		delete(wanted, slot{task.Service, task.Slot})
		if _, isActive := load[task.Node]; isActive {
			load[task.Node]++
		}
		if isStarting {
			starting[task.Service] = true
		} else if command != string(task.Spec) {
			outdated[task.Service] = task.Id
		}
	}
	if len(load) == 0 {
		return changes
	}
	for slot, command := range wanted {
		node := slices.MinFunc(slices.Collect(maps.Keys(load)), func(a, b string) int { return cmp.Compare(load[a], load[b]) })
		load[node]++
		starting[slot.service] = true
		task := &pb.TaskRecord{Service: slot.service, Slot: slot.number, Spec: []byte(command), Node: node,
			Desired: pb.TaskState_TASK_RUNNING, Status: &pb.TaskStatus{State: pb.TaskState_TASK_ASSIGNED}}
		changes = append(changes, &pb.Change{Change: &pb.Change_CreateTask{CreateTask: &pb.CreateTaskRequest{Task: task}}})
	}
	// One outdated task of a service is replaced at a time, while all others run.
	for service, id := range outdated {
		if !starting[service] {
			changes = append(changes, &pb.Change{Change: &pb.Change_DeleteTask{DeleteTask: id}})
		}
	}
	return changes
}

// listAll reads the pages of a list until one has no successor.
func listAll[T any](read func(after []byte) ([]T, []byte, error)) (all []T, err error) {
	var items []T
	var next []byte
	for {
		items, next, err = read(next)
		all = append(all, items...)
		if err != nil || len(next) == 0 {
			return all, err
		}
	}
}

// follow signals each message of a watch. When the watch ends, so does the leadership.
func follow[T any](watch grpc.ServerStreamingClient[T], changed chan struct{}, end context.CancelCauseFunc) {
	for {
		if _, err := watch.Recv(); err != nil {
			end(err)
			return
		}
		select {
		case changed <- struct{}{}:
		default:
		}
	}
}

// lead waits for the election, and then schedules tasks until any call fails.
func lead(client *clientv3.Client) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(5))
	if err != nil {
		return err
	}
	defer session.Close()
	ctx, end := context.WithCancelCause(session.Ctx())
	defer end(nil)
	election := concurrency.NewElection(session, name)
	if err := election.Campaign(ctx, ""); err != nil {
		return err
	}
	// The revision of the winner's key grows with each leader, so it is the term of the fence.
	term := uint64(election.Rev())
	state, tasks := pb.NewStateClient(client.ActiveConnection()), pb.NewTasksClient(client.ActiveConnection())
	_, fenceErr := state.AcquireFence(ctx, &pb.AcquireFenceRequest{Name: name, Term: term})
	serviceWatch, serviceErr := state.Watch(ctx, &pb.WatchObjectsRequest{Kind: "service"})
	taskWatch, taskErr := tasks.Watch(ctx, &pb.WatchTasksRequest{})
	nodeWatch, nodeErr := tasks.WatchNodes(ctx, &pb.WatchNodesRequest{})
	if err := errors.Join(fenceErr, serviceErr, taskErr, nodeErr); err != nil {
		return err
	}
	log.Printf("leading in term %d", term)
	changed := make(chan struct{}, 1)
	go follow(serviceWatch, changed, end)
	go follow(taskWatch, changed, end)
	go follow(nodeWatch, changed, end)
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-changed:
		}
		// Lists are linearizable, so they show the changes of the previous round.
		services, serviceErr := listAll(func(after []byte) ([]*pb.StateObject, []byte, error) {
			page, err := state.List(ctx, &pb.ListObjectsRequest{Kind: "service", After: after})
			return page.GetObjects(), page.GetNext(), err
		})
		all, taskErr := listAll(func(after []byte) ([]*pb.TaskRecord, []byte, error) {
			page, err := tasks.List(ctx, &pb.ListTasksRequest{After: after})
			return page.GetTasks(), page.GetNext(), err
		})
		nodes, nodeErr := listAll(func(after []byte) ([]*pb.NodeInfo, []byte, error) {
			page, err := tasks.ListNodes(ctx, &pb.ListNodesRequest{After: after})
			return page.GetNodes(), page.GetNext(), err
		})
		if err := errors.Join(serviceErr, taskErr, nodeErr); err != nil {
			return err
		}
		if changes := decide(services, all, nodes); len(changes) > 0 {
			// A batch has a limited size. It is a change itself, so the rest follows in the next round.
			batch := &pb.ApplyRequest{Changes: changes[:min(len(changes), 32)], FenceName: name, Fence: term}
			if _, err := state.Apply(ctx, batch); err != nil {
				return err
			}
			time.Sleep(200 * time.Millisecond) // a task that keeps failing is not restarted at full speed
		}
	}
}

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: manager CERT_DIR HOST:2379...")
	}
	config := clientv3.Config{Endpoints: os.Args[2:], TLS: certs.Config(os.Args[1]), DialKeepAliveTime: 10 * time.Second}
	client, err := clientv3.New(config)
	if err != nil {
		log.Fatal(err)
	}
	for {
		log.Print(lead(client))
		time.Sleep(time.Second)
	}
}
