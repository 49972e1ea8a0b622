package raftkv

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"k8s.io/client-go/util/workqueue"
)

// maxPause is the longest backoff before an ID that has failed is due again.
const maxPause = 30 * time.Second

// queue has the IDs that a controller must reconcile, now or after a pause. It is the listener of
// the cache.
type queue struct {
	workqueue.TypedRateLimitingInterface[string]
	kind  string
	order *dueIDs

	mu sync.Mutex
	// objects has the IDs of all objects of the kind.
	objects map[string]bool
	// unsettled has the IDs that any worker wakes.
	unsettled map[string]bool
}

func newQueue(kind string) *queue {
	pauses := workqueue.NewTypedItemExponentialFailureRateLimiter[string](100*time.Millisecond, maxPause)
	order := &dueIDs{}
	due := workqueue.NewTypedWithConfig(workqueue.TypedQueueConfig[string]{Queue: order})
	delayed := workqueue.NewTypedDelayingQueueWithConfig(workqueue.TypedDelayingQueueConfig[string]{Queue: due})
	config := workqueue.TypedRateLimitingQueueConfig[string]{DelayingQueue: delayed}

	return &queue{
		TypedRateLimitingInterface: workqueue.NewTypedRateLimitingQueueWithConfig(pauses, config),
		order:                      order,
		kind:                       kind,
		objects:                    map[string]bool{},
		unsettled:                  map[string]bool{},
	}
}

// next waits for an ID, which must then be finished. It returns false after ShutDown.
func (q *queue) next() (id string, ok bool) {
	id, isShutDown := q.Get()

	// A worker may change during the call.
	q.mu.Lock()
	defer q.mu.Unlock()
	q.unsettled[id] = true
	return id, !isShutDown
}

// finish schedules the next call. It returns the number of failures in a row.
func (q *queue) finish(id string, result Result, err error) int {
	defer q.Done(id)
	q.order.setStalled(id, isStall(err))
	if err != nil {
		q.AddRateLimited(id)
		return q.NumRequeues(id)
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	if result.Settled || !q.objects[id] {
		delete(q.unsettled, id)
	}
	if q.NumRequeues(id) > 0 {
		// What has changed during this call did not wake it.
		q.Add(id)
	}
	q.Forget(id)
	if result.RequeueAfter > 0 {
		q.AddAfter(id, result.RequeueAfter)
	}
	return 0
}

// wake leaves out an ID that has failed, because it may have caused the change itself.
func (q *queue) wake(id string) {
	if q.NumRequeues(id) == 0 {
		q.Add(id)
	}
}

func (q *queue) objectChanged(key ObjectKey, exists, isNewVersion bool) {
	q.mu.Lock()
	defer q.mu.Unlock()

	if key.Kind != q.kind {
		for id := range q.objects {
			q.wake(id)
		}
		return
	}

	if exists {
		q.objects[key.ID] = true
	} else {
		delete(q.objects, key.ID)
	}
	if isNewVersion {
		q.order.setStalled(key.ID, false)
		q.Add(key.ID)
	}
}

func (q *queue) tasksChanged(service string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.wake(service)
}

func (q *queue) workerChanged(itsTasks map[string]*Task) {
	q.mu.Lock()
	defer q.mu.Unlock()

	for _, task := range itsTasks {
		q.wake(task.Service)
	}
	for id := range q.unsettled {
		q.wake(id)
	}
}

// dueIDs is the order of the work queue, which locks it: first in, first out, except that an ID whose
// last call has stalled comes after all others. To prevent starvation, one such ID is taken anyway
// after maxPause without a stall.
type dueIDs struct {
	normal, last []string
	stalled      sync.Map
	// lastWaitsSince is the time since which only other IDs have had their turn.
	lastWaitsSince atomic.Pointer[time.Time]
}

func (d *dueIDs) setStalled(id string, isStalled bool) {
	if isStalled {
		d.stalled.Store(id, true)
		d.restartWait()
	} else {
		d.stalled.Delete(id)
	}
}

func (d *dueIDs) restartWait() {
	now := time.Now()
	d.lastWaitsSince.Store(&now)
}

func (d *dueIDs) Len() int { return len(d.normal) + len(d.last) }

func (d *dueIDs) Push(id string) {
	if _, isStalled := d.stalled.Load(id); isStalled {
		if len(d.last) == 0 {
			d.restartWait()
		}
		d.last = append(d.last, id)
	} else {
		d.normal = append(d.normal, id)
	}
}

// Touch is called when an ID is added that is already due. Its object may have a new version.
func (d *dueIDs) Touch(id string) {
	if at := slices.Index(d.last, id); at >= 0 {
		d.last = slices.Delete(d.last, at, at+1)
		d.Push(id)
	}
}

func (d *dueIDs) Pop() (id string) {
	if len(d.last) > 0 && (len(d.normal) == 0 || time.Since(*d.lastWaitsSince.Load()) >= maxPause) {
		d.restartWait()
		id, d.last = d.last[0], d.last[1:]
	} else {
		id, d.normal = d.normal[0], d.normal[1:]
	}
	return id
}
