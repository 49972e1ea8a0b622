package raftkv

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"

	pb "raft-kv.example/raftkv/raftkvpb"
)

// step is a message of a watch.
type step[M any] interface {
	*M
	GetRevision() int64
	GetMore() bool
}

// watch keeps a table of a cache current.
type watch[T, M any, S step[M]] struct {
	table *table[T]
	open  func(ctx context.Context, after int64) (grpc.ServerStreamingClient[M], error)
	// collect adds the items of a message by ID, and nil for those that were removed.
	collect func(message S, into map[string]*T)
}

// run calls listed once the table is complete. It resumes at any member, and returns when that is
// rejected, for example after a compaction.
func (w watch[T, M, S]) run(ctx context.Context, c *cache, listed func()) error {
	var revision int64
	pauses := newPauses(time.Second)

	for {
		stream, err := w.open(ctx, revision)
		changed := map[string]*T{}
		for err == nil {
			var message S
			if message, err = stream.Recv(); err != nil {
				break
			}
			if w.collect(message, changed); message.GetMore() {
				continue
			}

			c.mu.Lock()
			w.table.watched(message.GetRevision(), changed)
			c.mu.Unlock()

			if revision == 0 {
				listed()
			}
			revision, changed = message.GetRevision(), map[string]*T{}
			pauses.Reset()
		}

		if errors.Is(err, ErrRejected) || !sleep(ctx, pauses.NextBackOff()) {
			return fmt.Errorf("a watch has ended: %w", err)
		}
	}
}

// watches returns one function for each table; see [watch.run].
func (c *cache) watches(client *Client) (all []func(context.Context, *cache, func()) error) {
	state, tasks := pb.NewStateClient(client), pb.NewTasksClient(client)

	for kind, objects := range c.objects {
		all = append(all, watch[pb.StateObject, pb.ObjectsChanged, *pb.ObjectsChanged]{
			table: objects,
			open: func(ctx context.Context, after int64) (pb.State_WatchClient, error) {
				return state.Watch(ctx, &pb.WatchObjectsRequest{Kind: kind, AfterRevision: after})
			},
			collect: func(message *pb.ObjectsChanged, into map[string]*pb.StateObject) {
				for _, key := range message.Removed {
					into[key.Id] = nil
				}
				for _, object := range message.Objects {
					into[object.Key.GetId()] = object
				}
			},
		}.run)
	}

	ofTasks := watch[Task, pb.TasksChanged, *pb.TasksChanged]{
		table: c.tasks,
		open: func(ctx context.Context, after int64) (pb.Tasks_WatchClient, error) {
			return tasks.Watch(ctx, &pb.WatchTasksRequest{AfterRevision: after})
		},
		collect: func(message *pb.TasksChanged, into map[string]*Task) {
			collectByID(into, message.Removed, message.Tasks, (*Task).GetId)
		},
	}
	ofWorkers := watch[Worker, pb.NodesChanged, *pb.NodesChanged]{
		table: c.workers,
		open: func(ctx context.Context, after int64) (pb.Tasks_WatchNodesClient, error) {
			return tasks.WatchNodes(ctx, &pb.WatchNodesRequest{AfterRevision: after})
		},
		collect: func(message *pb.NodesChanged, into map[string]*Worker) {
			collectByID(into, message.Removed, message.Nodes, (*Worker).GetId)
		},
	}
	return append(all, ofTasks.run, ofWorkers.run)
}

func collectByID[T any](into map[string]*T, removed []string, items []*T, idOf func(*T) string) {
	for _, id := range removed {
		into[id] = nil
	}
	for _, item := range items {
		into[idOf(item)] = item
	}
}
