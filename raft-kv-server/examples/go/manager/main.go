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
		// A node that is only unreachable keeps its tasks, but gets no new ones.
		usable[node.Id] = node.State != pb.NodePresence_NODE_DOWN && node.Availability != pb.NodeAvailability_NODE_DRAIN
		if node.State == pb.NodePresence_NODE_READY && node.Availability == pb.NodeAvailability_NODE_ACTIVE {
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

// mirror is a copy of what one watch has sent.
type mirror[T any] struct {
	items    map[string]T
	revision int64 // 0 while it is incomplete
}

func (m *mirror[T]) update(revision int64, more bool, items []T, id func(T) string, removed ...string) {
	if m.items == nil {
		m.items = map[string]T{}
	}
	for _, item := range items {
		m.items[id(item)] = item
	}
	for _, id := range removed {
		delete(m.items, id)
	}
	if m.revision = revision; more {
		m.revision = 0
	}
}

func (m *mirror[T]) all() []T { return slices.Collect(maps.Values(m.items)) }

// follow passes on the messages of a watch, and then its error.
func follow[T any](ctx context.Context, watch grpc.ServerStreamingClient[T], steps chan<- any, end func(error)) {
	for {
		step, err := watch.Recv()
		if err != nil {
			end(err)
			return
		}
		select {
		case steps <- step:
		case <-ctx.Done():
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
	steps := make(chan any, 1000)
	go follow(ctx, serviceWatch, steps, end)
	go follow(ctx, taskWatch, steps, end)
	go follow(ctx, nodeWatch, steps, end)
	services, known, nodes := mirror[*pb.StateObject]{}, mirror[*pb.TaskRecord]{}, mirror[*pb.NodeInfo]{}
	for written := int64(1); ; {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case step := <-steps:
			switch step := step.(type) {
			case *pb.ObjectsChanged:
				services.update(step.Revision, step.More, step.Objects, func(it *pb.StateObject) string { return it.Key.Id })
				for _, key := range step.Removed {
					delete(services.items, key.Id)
				}
			case *pb.TasksChanged:
				known.update(step.Revision, step.More, step.Tasks, (*pb.TaskRecord).GetId, step.Removed...)
			case *pb.NodesChanged:
				nodes.update(step.Revision, step.More, step.Nodes, (*pb.NodeInfo).GetId, step.Removed...)
			}
		}
		// Decide only on a complete state that shows the previous decision.
		if len(steps) > 0 || services.revision == 0 || nodes.revision == 0 || known.revision < written {
			continue
		}
		if changes := decide(services.all(), known.all(), nodes.all()); len(changes) > 0 {
			// A message has a limited size. It is a change itself, so the rest follows in the next round.
			batch := &pb.ApplyRequest{Changes: changes[:min(len(changes), 256)], Independent: true, FenceName: name, Fence: term}
			response, err := state.Apply(ctx, batch)
			if err != nil {
				return err
			}
			written = response.Revision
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
