package raftkv

import (
	"cmp"
	"maps"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "raft-kv.example/raftkv/raftkvpb"
)

// table has the items of one watch, and the leader's own writes that the watch has not sent yet.
type table[T any] struct {
	items map[string]*T
	// revision is that up to which the watch is complete; 0 during its first listing.
	revision int64
	// ahead has the revision of each item that is newer than the watch.
	ahead map[string]int64
	// onChange is told of each new, changed and removed item. The missing one is nil.
	onChange func(old, fresh *T)
}

func newTable[T any](onChange func(old, fresh *T)) *table[T] {
	return &table[T]{items: map[string]*T{}, ahead: map[string]int64{}, onChange: onChange}
}

func (t *table[T]) set(id string, item *T) {
	old := t.items[id]
	if item == nil {
		delete(t.items, id)
	} else {
		t.items[id] = item
	}
	if old != nil || item != nil {
		t.onChange(old, item)
	}
}

// wrote shows an own write at once. The item is nil if it was deleted.
func (t *table[T]) wrote(id string, item *T, revision int64) {
	if revision > max(t.revision, t.ahead[id]) {
		t.ahead[id] = revision
		t.set(id, item)
	}
}

// watched takes the items that have changed up to a revision. The watch sends an item that is ahead
// once more, when it has reached that write.
func (t *table[T]) watched(revision int64, changed map[string]*T) {
	maps.DeleteFunc(t.ahead, func(_ string, written int64) bool { return written <= revision })
	for id, item := range changed {
		if _, isAhead := t.ahead[id]; !isAhead {
			t.set(id, item)
		}
	}
	t.revision = revision
}

// cache has the objects of some kinds, and all tasks and workers.
type cache struct {
	mu      sync.RWMutex
	objects map[string]*table[pb.StateObject]
	tasks   *table[Task]
	workers *table[Worker]

	byService, byWorker index
	// load is the number of each worker's tasks that have not ended, and are not to be stopped.
	load     map[string]int
	failures failureHistory
	// statuses has those that the leader has written. No watch sends them by themselves.
	statuses map[ObjectKey][]byte
}

// index has sets of tasks by ID.
type index map[string]map[string]*Task

func (i index) add(key string, task *Task) {
	if i[key] == nil {
		i[key] = map[string]*Task{}
	}
	i[key][task.Id] = task
}

func (i index) remove(key string, task *Task) {
	if delete(i[key], task.Id); len(i[key]) == 0 {
		delete(i, key)
	}
}

// listener learns what has changed. It is called with the lock of the cache.
type listener interface {
	objectChanged(key ObjectKey, exists, isNewVersion bool)
	tasksChanged(service string)
	workerChanged(itsTasks map[string]*Task)
}

func newCache(kinds []string, listener listener) *cache {
	c := &cache{
		objects:   map[string]*table[pb.StateObject]{},
		byService: index{},
		byWorker:  index{},
		load:      map[string]int{},
		statuses:  map[ObjectKey][]byte{},
	}

	for _, kind := range kinds {
		c.objects[kind] = newTable(func(old, fresh *pb.StateObject) {
			key := ObjectKey{kind, cmp.Or(fresh, old).Key.GetId()}
			if fresh == nil {
				delete(c.statuses, key)
			}
			listener.objectChanged(key, fresh != nil, old.GetVersion() != fresh.GetVersion())
		})
	}
	c.tasks = newTable(func(old, fresh *Task) {
		c.reindex(old, fresh)
		listener.tasksChanged(cmp.Or(fresh, old).Service)
	})
	c.workers = newTable(func(old, fresh *Worker) {
		listener.workerChanged(c.byWorker[cmp.Or(fresh, old).Id])
	})
	return c
}

func (c *cache) reindex(old, fresh *Task) {
	isActive := func(task *Task) bool { return task.Desired <= Running && !HasEnded(task) }
	if old != nil {
		c.byService.remove(old.Service, old)
		c.byWorker.remove(old.Node, old)
		if isActive(old) {
			if c.load[old.Node]--; c.load[old.Node] == 0 {
				delete(c.load, old.Node)
			}
		}
	}
	if fresh != nil {
		c.byService.add(fresh.Service, fresh)
		c.byWorker.add(fresh.Node, fresh)
		if isActive(fresh) {
			c.load[fresh.Node]++
		}
		c.failures.record(fresh)
	}
}

// object also reports whether the cache has this kind.
func (c *cache) object(kind, id string) (*pb.StateObject, bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()

	objects := c.objects[kind]
	if objects == nil {
		return nil, false
	}
	object := objects.items[id]
	if status, isOwn := c.statuses[ObjectKey{kind, id}]; isOwn && object != nil {
		object = proto.CloneOf(object)
		object.Status = status
	}
	return object, true
}

func (c *cache) wroteStatus(request *pb.SetObjectStatusRequest) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.objects[request.Key.Kind] != nil {
		c.statuses[ObjectKey{request.Key.Kind, request.Key.Id}] = request.Status
	}
}

// wrote shows the results of a batch.
func (c *cache) wrote(changes []*Change, response *pb.ApplyResponse) {
	c.mu.Lock()
	defer c.mu.Unlock()

	// Of several changes of an item, the last one counts.
	for at, change := range slices.Backward(changes) {
		result := response.Changed[at]
		switch task, object := result.GetTask(), result.GetObject(); {
		case task != nil:
			c.tasks.wrote(task.Id, task, task.Version)
		case change.GetDeleteTask() != "":
			c.tasks.wrote(change.GetDeleteTask(), nil, response.Revision)
		case object != nil && c.objects[object.Key.Kind] != nil:
			c.objects[object.Key.Kind].wrote(object.Key.Id, object, object.Version)
		case change.GetDelete() != nil && c.objects[change.GetDelete().Key.Kind] != nil:
			key := change.GetDelete().Key
			c.objects[key.Kind].wrote(key.Id, nil, response.Revision)
		}
	}
}
