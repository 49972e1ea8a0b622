package raftkv

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/v3/concurrency"

	pb "raft-kv.example/raftkv/raftkvpb"
)

// leaseSeconds is how long a leader that has died holds the election. It outlasts the move from a
// member that hangs.
const leaseSeconds = 10

// AnyKind is a [Kind] with any type of spec.
type AnyKind interface {
	AddIndexes(ctx context.Context, store Store) error
	kindName() string
}

// Result says when an ID is reconciled again, besides after each change of its object, of its tasks
// and of their workers.
type Result struct {
	// RequeueAfter is the time after which it is, even if nothing changes; 0 for never.
	RequeueAfter time.Duration
	// Settled says that it waits for no worker. Otherwise each change of any worker wakes it.
	Settled bool
}

// Controller makes the tasks follow the objects of a kind. Run it in several processes: one of them
// leads at a time.
type Controller struct {
	// Name is that of the election and of the fence. It must be the same in all processes, and differ
	// between controllers.
	Name string
	// For is the kind whose IDs Reconcile gets. The services of tasks are such IDs.
	For AnyKind
	// Uses has other kinds that Reconcile reads from the cache. Their changes wake all IDs.
	Uses []AnyKind
	// Concurrency is the number of IDs that are reconciled at the same time; 0 means 1. The same ID
	// never is.
	Concurrency int
	// Timeout is the time limit of one call of Reconcile; 0 means 30 seconds. A call that exceeds it
	// counts as an error and raises an alert at once. Its ID is retried when no other ID is due, or
	// after it has waited for 30 seconds, but never before the call has returned.
	Timeout time.Duration

	// Reconcile is called for all IDs when a term begins, and then for those that have changed, also
	// for deleted ones. Its context ends with the term, or after the Timeout.
	//
	// After an error or a panic, the call is repeated after 100 ms. The pause doubles up to 30 s, and
	// only a new version of the object ends it early. Other IDs go on. After six failures, there is an
	// alert, which the console shows.
	Reconcile func(ctx context.Context, leader *Leader, id string) (Result, error)
}

// Run takes part in the election, and reconciles while it leads. When ctx ends, it hands over and
// returns nil. It returns an error only if trying again can't help, for example [ErrRemoved].
func (c Controller) Run(ctx context.Context, client *Client) error {
	if c.Name == "" || strings.Contains(c.Name, "/") || c.For == nil || c.Reconcile == nil {
		return rejected("a controller needs a Name without a slash, For and Reconcile")
	}

	calls, pauses := &caller{controller: c}, newPauses(5*time.Second)
	for {
		err := c.campaign(ctx, client, calls, pauses.Reset)
		if ctx.Err() != nil {
			return nil
		}
		if hasReason(err, "NotOrchestrator") {
			return fmt.Errorf("%w; remove %s, and enroll with a token of `%s`",
				err, client.node.dir, tokenCommands["client"])
		}
		if hasReason(err, "NodeRemoved", "Denied", "NoUser", "Invalid") {
			return err
		}

		client.node.log.Warn("not leading; trying again", "controller", c.Name, "error", err)
		sleep(ctx, pauses.NextBackOff())
	}
}

// campaign waits for the election and leads. It returns why that has ended.
func (c Controller) campaign(ctx context.Context, client *Client, calls *caller, onLead func()) error {
	for _, kind := range c.kinds() {
		if err := kind.AddIndexes(ctx, client); err != nil {
			return err
		}
	}

	session, err := newSession(ctx, client)
	if err != nil {
		return err
	}
	defer session.Close()
	ctx, resign := context.WithCancelCause(ctx)
	defer resign(nil)
	stop := context.AfterFunc(session.Ctx(), func() { resign(errors.New("the lease has ended")) })
	defer stop()
	// The lease must not wait for the calls of Reconcile to return.
	context.AfterFunc(ctx, session.Orphan)

	// `raft-kv status -v` shows the value as the place where the controller runs.
	election := concurrency.NewElection(session, c.Name)
	elected := make(chan error, 1)
	// A cancelled campaign withdraws, and waits for a connection to do so, without a time limit.
	go func() { elected <- election.Campaign(ctx, client.node.name) }()
	select {
	case err := <-elected:
		if err != nil {
			return err
		}
	case <-ctx.Done():
		return context.Cause(ctx)
	}

	// The revision of the winner's key grows with each leader, also after a restore.
	leader := &Leader{conn: client, name: c.Name, term: uint64(election.Rev()), ctx: ctx, resign: resign}
	if err := leader.acquireFence(ctx); err != nil {
		return err
	}
	c.lead(ctx, leader, calls, onLead)
	return context.Cause(ctx)
}

func (c Controller) kinds() []AnyKind { return append([]AnyKind{c.For}, c.Uses...) }

// newSession returns a lease that outlives ctx, so that it can still be revoked.
func newSession(ctx context.Context, client *Client) (*concurrency.Session, error) {
	if _, rejection := client.node.standing(); rejection != nil {
		return nil, rejection
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	lease, err := client.Etcd().Grant(ctx, leaseSeconds)
	if err != nil {
		return nil, err
	}
	return concurrency.NewSession(client.Etcd(), concurrency.WithLease(lease.ID), concurrency.WithTTL(leaseSeconds))
}

// acquireFence can take a while: a restored cluster waits until its workers have named their tasks.
func (l *Leader) acquireFence(ctx context.Context) error {
	for pauses := newPauses(time.Second); ; {
		_, err := pb.NewStateServiceClient(l.conn).AcquireFence(ctx, &pb.AcquireFenceRequest{Name: l.name, Term: l.term})
		if err == nil || errors.Is(err, ErrRejected) || !sleep(ctx, pauses.NextBackOff()) {
			return err
		}
	}
}

// lead fills the cache, and reconciles until ctx ends.
func (c Controller) lead(ctx context.Context, leader *Leader, calls *caller, onLead func()) {
	var tasks sync.WaitGroup
	defer tasks.Wait()

	var names []string
	for _, kind := range c.kinds() {
		names = append(names, kind.kindName())
	}
	work := newQueue(c.For.kindName())
	defer work.ShutDown()
	leader.cache = newCache(names, work)

	watches := leader.cache.watches(leader.conn)
	listed := make(chan struct{}, len(watches))
	for _, watch := range watches {
		tasks.Go(func() { leader.resign(watch(ctx, leader.cache, func() { listed <- struct{}{} })) })
	}
	for range watches {
		select {
		case <-listed:
		case <-ctx.Done():
			return
		}
	}

	onLead()
	leader.conn.node.log.Info("leading", "controller", c.Name, "term", leader.term)
	failures := newFailures(leader, c.For.kindName())
	tasks.Go(func() { failures.publish(ctx) })
	for range max(c.Concurrency, 1) {
		tasks.Go(func() {
			for id, ok := work.next(); ok && ctx.Err() == nil; id, ok = work.next() {
				result, err := calls.call(ctx, leader, id)
				if times := work.finish(id, result, err); ctx.Err() == nil {
					failures.note(id, err, times)
				}
			}
		})
	}
	<-ctx.Done()
}
