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
	state, tasks := pb.NewStateServiceClient(client), pb.NewTaskServiceClient(client)

	for kind, objects := range c.objects {
		all = append(all, watch[pb.StateObject, pb.WatchObjectsResponse, *pb.WatchObjectsResponse]{
			table: objects,
			open: func(ctx context.Context, after int64) (pb.StateService_WatchObjectsClient, error) {
				return state.WatchObjects(ctx, &pb.WatchObjectsRequest{Kind: kind, AfterRevision: after})
			},
			collect: func(message *pb.WatchObjectsResponse, into map[string]*pb.StateObject) {
				for _, key := range message.Removed {
					into[key.Id] = nil
				}
				for _, object := range message.Objects {
					into[object.Key.GetId()] = object
				}
			},
		}.run)
	}

	ofTasks := watch[Task, pb.WatchTasksResponse, *pb.WatchTasksResponse]{
		table: c.tasks,
		open: func(ctx context.Context, after int64) (pb.TaskService_WatchTasksClient, error) {
			return tasks.WatchTasks(ctx, &pb.WatchTasksRequest{AfterRevision: after})
		},
		collect: func(message *pb.WatchTasksResponse, into map[string]*Task) {
			collectByID(into, message.Removed, message.Tasks, (*Task).GetId)
		},
	}
	ofWorkers := watch[Worker, pb.WatchNodesResponse, *pb.WatchNodesResponse]{
		table: c.workers,
		open: func(ctx context.Context, after int64) (pb.TaskService_WatchNodesClient, error) {
			return tasks.WatchNodes(ctx, &pb.WatchNodesRequest{AfterRevision: after})
		},
		collect: func(message *pb.WatchNodesResponse, into map[string]*Worker) {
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
