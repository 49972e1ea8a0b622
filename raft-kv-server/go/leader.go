package raftkv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "raft-kv.example/raftkv/raftkvpb"
)

// A transaction can have 96 conditions and 1.5 MiB. Batches of this size usually fit.
const (
	maxBatchChanges = 64
	maxBatchBytes   = 512 << 10
)

// Leader is what a [Controller] works with while it leads: a cache, and writes that are rejected
// once there is a later leader. It is safe for concurrent use.
//
// The cache shows each write through the Leader as soon as that has returned, so no decision is made
// twice. The changes of others arrive a moment later, and objects, tasks and workers each on their
// own. If the outcome of a write is unknown, the term ends, and the next one reads everything again.
// To make that rare, a write that has been sent waits for its outcome even if its context ends.
type Leader struct {
	conn  *Client
	name  string
	term  uint64
	cache *cache
	// ctx ends with the term, and resign ends the term.
	ctx    context.Context
	resign context.CancelCauseFunc
}

// Fence returns the name and the term, for the fields fence_name and fence of own requests.
func (l *Leader) Fence() (name string, term uint64) { return l.name, l.term }

// TasksOf returns the tasks of a service, ordered by slot, and the oldest first within a slot.
func (l *Leader) TasksOf(service string) []*Task {
	l.cache.mu.RLock()
	defer l.cache.mu.RUnlock()
	return sortedTasks(l.cache.byService[service])
}

// TasksOn returns the tasks of a worker.
func (l *Leader) TasksOn(worker string) []*Task {
	l.cache.mu.RLock()
	defer l.cache.mu.RUnlock()
	return sortedTasks(l.cache.byWorker[worker])
}

func sortedTasks(tasks map[string]*Task) []*Task {
	return slices.SortedFunc(maps.Values(tasks), func(a, b *Task) int {
		return cmp.Or(cmp.Compare(a.Slot, b.Slot), cmp.Compare(a.Created, b.Created), cmp.Compare(a.Id, b.Id))
	})
}

// Worker returns a worker; nil if there is none with this ID.
func (l *Leader) Worker(id string) *Worker {
	l.cache.mu.RLock()
	defer l.cache.mu.RUnlock()
	return l.cache.workers.items[id]
}

// Workers returns all workers, in no certain order.
func (l *Leader) Workers() []*Worker {
	l.cache.mu.RLock()
	defer l.cache.mu.RUnlock()
	return slices.Collect(maps.Values(l.cache.workers.items))
}

// HasLostWorker reports whether a task must be replaced because its worker is down, drained or
// deleted. One that is only unreachable keeps its tasks: the fault may be the network's.
func (l *Leader) HasLostWorker(task *Task) bool {
	worker := l.Worker(task.Node)
	if worker == nil {
		// A claim can arrive before the record of its worker.
		return task.Node != "" && (!IsClaimed(task) || HasEnded(task))
	}
	return worker.State == pb.NodePresence_NODE_PRESENCE_DOWN || worker.Availability == pb.NodeAvailability_NODE_AVAILABILITY_DRAIN
}

// Placements yields the ID of a worker for each new task: the one with the fewest tasks among those
// that [TakesTasks], counting what it has yielded. It has no end, unless there is no such worker.
func (l *Leader) Placements() iter.Seq[string] {
	return func(yield func(string) bool) {
		byLoad, _ := l.availableWorkers()
		leastLoaded(byLoad)(yield)
	}
}

// availableWorkers returns the IDs of the workers that take tasks by their load, and as a list.
func (l *Leader) availableWorkers() (byLoad map[int][]string, all []string) {
	l.cache.mu.RLock()
	defer l.cache.mu.RUnlock()

	byLoad = map[int][]string{}
	for id, worker := range l.cache.workers.items {
		if TakesTasks(worker) {
			byLoad[l.cache.load[id]] = append(byLoad[l.cache.load[id]], id)
			all = append(all, id)
		}
	}
	return byLoad, all
}

func leastLoaded(byLoad map[int][]string) iter.Seq[string] {
	return func(yield func(string) bool) {
		// Each round adds one task to all workers that have no more than this load.
		var round []string
		for load := 0; len(byLoad) > 0; load++ {
			round = append(round, byLoad[load]...)
			for _, id := range round {
				if !yield(id) {
					return
				}
			}
		}
	}
}

// PlaceSlots yields each of a service's slots with the ID of a worker for its new task. It is like
// [Leader.Placements], but a retry avoids the workers on which its slot has failed within the last
// hour. If it has failed on all of them, they take turns. It yields nothing if no worker takes tasks.
func (l *Leader) PlaceSlots(service string, slots []uint64) iter.Seq2[uint64, string] {
	return func(yield func(uint64, string) bool) {
		byLoad, available := l.availableWorkers()
		if len(available) == 0 {
			return
		}
		pull, stop := iter.Pull(leastLoaded(byLoad))
		defer stop()
		next := func() string {
			worker, _ := pull() // the sequence has no end
			return worker
		}

		for _, slot := range slots {
			l.cache.mu.RLock()
			worker := l.cache.failures.choose(service, slot, available, next)
			l.cache.mu.RUnlock()

			if !yield(slot, worker) {
				return
			}
		}
	}
}

// Apply makes any number of changes that don't depend on each other, in as many transactions as
// they need. After an error, the earlier ones may have been made; the cache shows which.
func (l *Leader) Apply(ctx context.Context, changes ...*Change) error {
	for len(changes) > 0 {
		count, size := 1, proto.Size(changes[0])
		for ; count < min(len(changes), maxBatchChanges); count++ {
			if size += proto.Size(changes[count]); size > maxBatchBytes {
				break
			}
		}

		if err := l.applyOrDivide(ctx, changes[:count]); err != nil {
			return err
		}
		changes = changes[count:]
	}
	return nil
}

// applyOrDivide halves a batch that is rejected. Only the cluster knows how many conditions it has,
// and how much it deletes.
func (l *Leader) applyOrDivide(ctx context.Context, changes []*Change) error {
	_, err := l.batch(ctx, changes...)
	if len(changes) == 1 || !errors.Is(err, ErrRejected) || errors.Is(err, ErrFenced) {
		return err
	}

	half := len(changes) / 2
	if err := l.applyOrDivide(ctx, changes[:half]); err != nil {
		return err
	}
	return l.applyOrDivide(ctx, changes[half:])
}

// Batch makes changes in their order at one revision, or none of them. It is rejected if they need
// more than 96 conditions or 1.5 MiB.
func (l *Leader) Batch(ctx context.Context, changes ...*Change) error {
	_, err := l.batch(ctx, changes...)
	return err
}

func (l *Leader) client() *Client { return l.conn }

func (l *Leader) batch(ctx context.Context, changes ...*Change) (*pb.ApplyResponse, error) {
	request := &pb.ApplyRequest{Changes: changes, FenceName: l.name, Fence: l.term}
	var response *pb.ApplyResponse
	err := l.write(ctx, func(ctx context.Context) (err error) {
		response, err = pb.NewStateServiceClient(l.conn).Apply(ctx, request)
		return err
	})
	if err != nil {
		return nil, err
	}
	l.cache.wrote(changes, response)
	return response, nil
}

func (l *Leader) setStatus(ctx context.Context, request *pb.SetObjectStatusRequest) error {
	request.FenceName, request.Fence = l.Fence()
	send := func(ctx context.Context) error { return l.conn.setStatus(ctx, request) }
	if err := l.write(ctx, send); err != nil {
		return err
	}
	l.cache.wroteStatus(request)
	return nil
}

// write sends a request unless ctx has ended. It ends the term if the write has failed but may still
// take effect, because only the next term's fence prevents that.
func (l *Leader) write(ctx context.Context, send func(context.Context) error) error {
	if err := ctx.Err(); err != nil {
		return &Error{Outcome: ErrNotDone, cause: err}
	}

	if l.ctx.Err() != nil {
		// The term has already ended, so the fence decides, and an unknown outcome no longer matters.
		return send(ctx)
	}

	// Cancelling a write would leave its outcome unknown, so a call that times out would end the term.
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(l.ctx, cancel)()

	err := send(ctx)
	if errors.Is(err, ErrUnknownOutcome) || errors.Is(err, ErrFenced) {
		l.resign(fmt.Errorf("a write has failed: %w", err))
	}
	return err
}
