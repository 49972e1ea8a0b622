package raftkv

import (
	"sync"
	"time"

	"k8s.io/client-go/util/workqueue"
)

// queue has the IDs that a controller must reconcile, now or after a pause. It is the listener of
// the cache.
type queue struct {
	workqueue.TypedRateLimitingInterface[string]
	kind string

	mu sync.Mutex
	// objects has the IDs of all objects of the kind.
	objects map[string]bool
	// unsettled has the IDs that any worker wakes.
	unsettled map[string]bool
}

func newQueue(kind string) *queue {
	pauses := workqueue.NewTypedItemExponentialFailureRateLimiter[string](100*time.Millisecond, 30*time.Second)
	return &queue{
		TypedRateLimitingInterface: workqueue.NewTypedRateLimitingQueue(pauses),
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
