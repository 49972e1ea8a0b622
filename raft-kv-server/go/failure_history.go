package raftkv

import (
	"slices"
	"time"
)

const (
	// failureMemory is how long after a task has failed the retries of its slot avoid that worker.
	failureMemory         = time.Hour
	maxRememberedFailures = 10_000
)

// failureHistory remembers on which workers the tasks of each slot have failed. It outlasts those
// tasks, which a scheduler may delete before it replaces them. The Rust crate has the same rules, in
// failure_history.rs.
type failureHistory struct {
	last map[placement]time.Time
}

type placement struct {
	service string
	slot    uint64
	worker  string
}

// record remembers a task if it has failed.
func (h *failureHistory) record(task *Task) {
	if state := task.Status.GetState(); state != Failed && state != Rejected {
		return
	}
	// If it is full, most entries are long outdated. Forgetting a recent one costs one more retry.
	if h.last == nil || len(h.last) >= maxRememberedFailures {
		h.last = map[placement]time.Time{}
	}

	// When the cache is loaded, the tasks of a slot arrive in any order.
	key, failed := placement{task.Service, task.Slot, task.Node}, time.UnixMilli(int64(task.Status.At))
	if failed.After(h.last[key]) {
		h.last[key] = failed
	}
}

// choose returns the next worker on which a slot has not failed recently. If it has failed on all
// available workers, it returns the one on which that was longest ago. There must be at least one,
// and next must return each of them again and again.
func (h *failureHistory) choose(service string, slot uint64, available []string, next func() string) string {
	failedAt := func(worker string) time.Time { return h.last[placement{service, slot, worker}] }
	isUntried := func(worker string) bool { return time.Since(failedAt(worker)) >= failureMemory }

	if !slices.ContainsFunc(available, isUntried) {
		return slices.MinFunc(available, func(a, b string) int { return failedAt(a).Compare(failedAt(b)) })
	}
	for {
		if worker := next(); isUntried(worker) {
			return worker
		}
	}
}
