// A worker that runs the spec of each task as a command. Usage: worker CERT_DIR NAME HOST:2379...
package main

import (
	"context"
	"errors"
	"log"
	"math/rand"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"raft-kv/certs"
	pb "raft-kv/raftkvpb"
)

type process struct {
	stop  context.CancelFunc
	state atomic.Int32
}

// The process of each task that this worker has started.
var processes = map[string]*process{}

// The sessions in a row that were taken at once. A slow manager may carry out an earlier request late, which looks like
// another worker for once.
var taken int

func start(command string) *process {
	ctx, stop := context.WithCancel(context.Background())
	started := &process{stop: stop}
	started.state.Store(int32(pb.TaskState_TASK_STARTING))
	// A command that ends at once never counts as running, so that a deployment stops at its first replica.
	time.AfterFunc(time.Second, func() {
		started.state.CompareAndSwap(int32(pb.TaskState_TASK_STARTING), int32(pb.TaskState_TASK_RUNNING))
	})
	go func() {
		state := pb.TaskState_TASK_COMPLETE
		if exec.CommandContext(ctx, "sh", "-c", "exec "+command).Run() != nil {
			state = pb.TaskState_TASK_FAILED
		}
		started.state.Store(int32(state))
	}()
	return started
}

// run starts and stops processes as tasks says. It returns the statuses that the managers don't have yet.
func run(tasks map[string]*pb.WorkerTask) (statuses []*pb.WorkerTaskStatus) {
	for id, process := range processes {
		if task := tasks[id]; task == nil || task.Desired > pb.TaskState_TASK_RUNNING {
			process.stop()
			delete(processes, id)
		}
	}
	for id, task := range tasks {
		// A task runs at most once, so one that ran before this worker's start is not started again.
		if processes[id] == nil && task.Reported < pb.TaskState_TASK_STARTING && task.Desired == pb.TaskState_TASK_RUNNING {
			processes[id] = start(string(task.Spec))
		}
		state := pb.TaskState_TASK_FAILED
		if task.Desired > pb.TaskState_TASK_RUNNING {
			state = pb.TaskState_TASK_SHUTDOWN
		} else if process := processes[id]; process != nil {
			state = pb.TaskState(process.state.Load())
		}
		if state > task.Reported {
			// If the report is lost, the next session brings the stored state, and it is repeated.
			task.Reported = state
			statuses = append(statuses, &pb.WorkerTaskStatus{Id: id, State: state})
		}
	}
	return statuses
}

// work runs one session. It asks for the complete state, so it needs no token of an earlier one.
func work(certDir, name, endpoint string) error {
	connection, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(credentials.NewTLS(certs.Config(certDir))))
	if err != nil {
		return err
	}
	defer connection.Close()
	ctx, end := context.WithCancelCause(context.Background())
	defer end(nil)
	silence := time.AfterFunc(5*time.Second, func() { end(errors.New("the manager is silent")) })
	session, err := pb.NewWorkerClient(connection).Session(ctx)
	if err != nil {
		return err
	}
	incoming := make(chan *pb.ManagerSays)
	go func() {
		for ctx.Err() == nil {
			message, err := session.Recv()
			if err != nil {
				end(err)
			}
			select {
			case incoming <- message:
			case <-ctx.Done():
			}
		}
	}()
	// Recv reports the errors of Send.
	session.Send(&pb.WorkerSays{Says: &pb.WorkerSays_Open{Open: &pb.WorkerOpen{Description: &pb.WorkerDescription{Name: name}, Claims: &pb.WorkerClaims{}}}})
	tasks, isComplete, check := map[string]*pb.WorkerTask{}, false, time.Tick(100*time.Millisecond)
	var beat <-chan time.Time
	var beatAt time.Time
	var interval time.Duration
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-beat:
			session.Send(&pb.WorkerSays{Says: &pb.WorkerSays_Heartbeat{Heartbeat: &pb.WorkerHeartbeat{}}})
		case <-check:
			if !isComplete {
				continue
			}
			for _, status := range run(tasks) {
				report := &pb.WorkerReport{Statuses: []*pb.WorkerTaskStatus{status}}
				session.Send(&pb.WorkerSays{Says: &pb.WorkerSays_Report{Report: report}})
			}
		case message := <-incoming:
			why := message.GetEnded().GetWhy()
			if why == pb.WorkerEndedWhy_WORKER_ENDED_TAKEN {
				taken++
			}
			if taken == 5 || why == pb.WorkerEndedWhy_WORKER_ENDED_MISTAKE {
				run(nil)
				log.Fatalf("the session has ended: %v", why)
			}
			if message.GetBeat() != nil {
				if interval > 0 {
					taken = 0
				}
				interval = time.Duration(message.GetBeat().Milliseconds) * time.Millisecond
				beat = time.After(interval)
				beatAt = time.Now().Add(interval)
			}
			silence.Reset(max(time.Until(beatAt), 0) + interval/2) // leaves enough time to reach another manager
			if update := message.GetUpdate(); update != nil {
				if len(update.AppliesTo) == 0 {
					clear(tasks)
				}
				for _, id := range update.Removed {
					delete(tasks, id)
				}
				for _, task := range update.Tasks {
					tasks[task.Id] = task
				}
				isComplete = !update.More
			}
		}
	}
}

// order makes each worker begin with another manager.
var order = rand.Int()

// managers returns the given endpoints, and those that `raft-kv cert renew --watch` has learned.
func managers(certDir string, given []string) []string {
	all := slices.Clone(given)
	learned, _ := os.ReadFile(filepath.Join(certDir, "managers")) // behind a relay, there is none
	for i, addr := range strings.Fields(string(learned)) {
		if i%2 == 1 && !slices.Contains(all, addr) {
			all = append(all, addr)
		}
	}
	return slices.Concat(all[order%len(all):], all[:order%len(all)])
}

func main() {
	if len(os.Args) < 4 {
		log.Fatal("usage: worker CERT_DIR NAME HOST:2379...")
	}
	for {
		for _, endpoint := range managers(os.Args[1], os.Args[3:]) {
			log.Printf("%s: %v", endpoint, work(os.Args[1], os.Args[2], endpoint))
			time.Sleep(time.Duration(100+rand.Intn(400)) * time.Millisecond)
		}
	}
}
