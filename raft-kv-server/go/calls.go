package raftkv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"sync"
	"time"
)

const defaultReconcileTimeout = 30 * time.Second

// stalledError is the error of a call that has taken too long. Another call for the same ID would
// probably hold up the other IDs again.
type stalledError struct{ text string }

func (e stalledError) Error() string { return e.text }

func isStall(err error) bool { return errors.As(err, new(stalledError)) }

// caller calls Reconcile in such a way that a call affects only its own ID.
type caller struct {
	controller Controller
	// inUse has the IDs whose calls have not returned, even if their time or their term has ended.
	inUse sync.Map
}

// call returns the result of Reconcile, or gives up when its time has passed.
func (c *caller) call(term context.Context, leader *Leader, id string) (Result, error) {
	if _, isInUse := c.inUse.LoadOrStore(id, true); isInUse {
		return Result{}, stalledError{"a call has not returned although its context has ended; " +
			"if it never does, restart the manager that is the leader"}
	}

	timeout := cmp.Or(c.controller.Timeout, defaultReconcileTimeout)
	timedOut := stalledError{fmt.Sprintf("the call has not returned within %v", timeout)}
	ctx, cancel := context.WithTimeoutCause(term, timeout, timedOut)
	defer cancel()

	var result Result
	returned := make(chan error, 1)
	go func() {
		var err error
		result, err = c.reconcile(ctx, leader, id)
		c.inUse.Delete(id)
		returned <- err
	}()

	// Unlike ctx, the timer outlasts the term, so that a call can clean up before Run returns.
	select {
	case err := <-returned:
		if err != nil && context.Cause(ctx) == timedOut {
			err = timedOut
		}
		return result, err
	case <-time.After(timeout):
		return Result{}, timedOut
	}
}

func (c *caller) reconcile(ctx context.Context, leader *Leader, id string) (_ Result, err error) {
	defer func() {
		if value := recover(); value != nil {
			leader.conn.node.log.Error("Reconcile has panicked", "id", id, "stack", string(debug.Stack()))
			err = fmt.Errorf("panic: %v", value)
		}
	}()
	return c.controller.Reconcile(ctx, leader, id)
}
