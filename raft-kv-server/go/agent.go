package raftkv

import (
	"context"
	"errors"
	"maps"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	pb "raft-kv.example/raftkv/raftkvpb"
)

const (
	maxDescriptionBytes = 128 << 10
	maxStatusTextBytes  = 4 << 10
	maxIDBytes          = 256
)

// ErrSessionTaken means that another process uses the certificate of this worker.
var ErrSessionTaken = errors.New("another worker has opened a session with the certificate of " +
	"this node; one of them must enroll again")

// ObjectKey names an object that a task refers to.
type ObjectKey struct{ Kind, ID string }

// Changes says what a worker must do.
type Changes struct {
	// Start has the tasks to start now. None is listed twice, not even after a restart of the
	// worker or a restore of the cluster.
	Start []*AssignedTask
	// Stop has the IDs of the tasks to stop. Report each when it has ended. It may have ended
	// unnoticed with an earlier process of this worker.
	Stop []string
	// Inherited has the IDs of the tasks that an earlier process has started, and whose end the
	// managers don't know. Report what has become of each: Failed, if it has ended with that process.
	Inherited []string
	// Removed has the IDs of started tasks that no longer belong to this worker. Their logs can be
	// deleted.
	Removed []string
	// Lost says that no member has responded for so long that this worker will soon be down, and its
	// tasks replaced. Stop those that must never run twice, and report them as Failed; let the
	// others run. It is set once for each loss, and the lists above are empty then.
	Lost bool

	// Tasks has all tasks of this worker by ID, also those that are not to run yet.
	Tasks map[string]*AssignedTask
	// Objects has all that they refer to, for example secrets.
	Objects map[ObjectKey]*pb.WorkerObject
}

// Status is what a worker reports about a task. The member that receives it adds the time.
type Status struct {
	// State is one from Accepted to Rejected.
	State TaskState
	// Message and the text of Err are truncated to 4 KiB each.
	Message string
	Err     error
	// ExitCode is nil if there is none.
	ExitCode *uint32
}

// Agent is the connection of a worker. It sends heartbeats and reports in the background, and
// reconnects as often as necessary. It is safe for concurrent use, but only one goroutine may call
// Next.
type Agent struct {
	node        *node
	description []byte
	// changed wakes Next, and reported the session.
	changed, reported signal
	// wasLockedOut says that Next has returned the current lockout.
	wasLockedOut bool

	mu      sync.Mutex
	tasks   map[string]*AssignedTask
	objects map[ObjectKey]*pb.WorkerObject
	// hasNews says that Next has not seen these tasks and objects, and isCurrent that the session
	// was not lost since they arrived.
	hasNews, isCurrent bool
	started            startedTasks
	// unacknowledged has the newest status of each task that no member has confirmed.
	unacknowledged map[string]*pb.WorkerTaskStatus
	// member is the one with the session, and endSession ends that.
	member     string
	endSession context.CancelCauseFunc
	// lostAt is when the session is lost, unless a later heartbeat is answered; zero if there is none
	// to lose.
	lostAt time.Time
	isLost bool
	// ended says why there will be no more sessions.
	ended error
}

// StartAgent starts a worker. If config.Dir has no certificate, it enrolls, and waits for that
// until ctx ends. The token must be one of `raft-kv token create worker`.
//
// The description tells the managers about the machine, in any format and at most 128 KiB.
func StartAgent(ctx context.Context, config Config, description []byte) (*Agent, error) {
	if len(description) > maxDescriptionBytes {
		return nil, rejected("the description has more than %d bytes", maxDescriptionBytes)
	}
	n, err := startNode(ctx, config, "worker")
	if err != nil {
		return nil, err
	}
	started, err := readStartedTasks(n.dir)
	if err != nil {
		n.close()
		return nil, err
	}

	a := &Agent{
		node:           n,
		description:    description,
		changed:        newSignal(),
		reported:       newSignal(),
		tasks:          map[string]*AssignedTask{},
		objects:        map[ObjectKey]*pb.WorkerObject{},
		started:        started,
		unacknowledged: map[string]*pb.WorkerTaskStatus{},
		endSession:     func(error) {},
	}
	// The earlier process may have been cut off for some time already.
	for _, task := range started {
		if task.mayRun() {
			a.lostAt = time.Now().Add(defaultHeartbeat)
		}
	}
	n.tasks.Go(a.keepSession)
	return a, nil
}

// Close ends the session. Call [Agent.Flush] first, if the last reports matter.
func (a *Agent) Close() { a.node.close() }

// ID is the ID by which managers assign tasks to this worker. It changes if the worker enrolls
// again.
func (a *Agent) ID() string { return a.node.identity().Node() }

// Member returns the address of the member that has the session; "" if there is none now.
func (a *Agent) Member() string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.member
}

// Next waits until tasks or objects have changed, or the session is lost. Failures of members and of
// the network are no errors.
//
// After [ErrLockedOut], which is returned once each time that it happens, let the tasks run and call
// Next again. The error of ctx loses nothing. All others are final: [ErrRemoved], [ErrSessionTaken],
// or a certificate that has expired.
func (a *Agent) Next(ctx context.Context) (Changes, error) {
	for {
		if err := a.checkStanding(); err != nil {
			return Changes{}, err
		}

		a.mu.Lock()
		a.noteLoss()
		changes, found := a.takeChanges()
		ended, lostAt := a.ended, a.lostAt
		a.mu.Unlock()
		if found {
			return a.record(changes), nil
		}
		if ended != nil {
			return Changes{}, ended
		}

		var loss <-chan time.Time
		if !lostAt.IsZero() {
			loss = time.After(time.Until(lostAt))
		}
		select {
		case <-a.changed:
		case <-a.node.standingChanged:
		case <-loss:
		case <-ctx.Done():
			return Changes{}, ctx.Err()
		}
	}
}

func (a *Agent) checkStanding() error {
	_, rejection := a.node.standing()
	isLockedOut := errors.Is(rejection, ErrLockedOut)
	isKnown := isLockedOut && a.wasLockedOut
	a.wasLockedOut = isLockedOut

	if isKnown {
		return nil
	}
	return rejection
}

// noteLoss ends a session whose time is up. After a pause of this process, the messages that wait
// for it are outdated. The caller holds the lock.
func (a *Agent) noteLoss() {
	if a.lostAt.IsZero() || time.Now().Before(a.lostAt) {
		return
	}
	a.lostAt, a.isLost, a.isCurrent = time.Time{}, true, false
	a.endSession(errLate)
	a.changed.send()
}

// takeChanges is called with the lock.
func (a *Agent) takeChanges() (changes Changes, found bool) {
	switch {
	case a.isLost:
		a.isLost, changes.Lost = false, true
	case a.hasNews && a.isCurrent:
		a.hasNews = false
		for _, id := range a.started.decide(&changes, a.tasks) {
			a.enqueue(&pb.WorkerTaskStatus{Id: id, State: Shutdown})
		}
	default:
		return Changes{}, false
	}

	changes.Tasks, changes.Objects = maps.Clone(a.tasks), maps.Clone(a.objects)
	return changes, true
}

// record writes the new tasks to disk. If it can't, they are rejected, and the others go on.
func (a *Agent) record(changes Changes) Changes {
	if len(changes.Start) == 0 {
		return changes
	}

	if err := writeStartedTasks(a.node.dir, a.claims()); err != nil {
		a.node.log.Error("new tasks are rejected, because they can't be recorded", "error", err)
		for _, task := range changes.Start {
			a.Report(task.Id, Status{State: Rejected, Err: err})
		}
		changes.Start = nil
	}
	return changes
}

func (a *Agent) claims() []*pb.WorkerClaim {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.started.claims()
}

// Report reports the status of a task, without waiting. The report is repeated until it is stored,
// or a later state replaces it. A state that only managers can set is logged and not sent.
func (a *Agent) Report(id string, status Status) {
	if status.State < Accepted || status.State > Rejected || len(id) > maxIDBytes || !utf8.ValidString(id) {
		a.node.log.Warn("a worker can't report this status", "task", id, "state", status.State)
		return
	}

	message := &pb.WorkerTaskStatus{Id: id, State: status.State, Message: truncate(status.Message, maxStatusTextBytes)}
	if status.Err != nil {
		message.Error = truncate(status.Err.Error(), maxStatusTextBytes)
	}
	if status.ExitCode != nil {
		message.ExitCode = new(*status.ExitCode)
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	a.started.reported(id, status.State)
	a.enqueue(message)
}

// enqueue is called with the lock.
func (a *Agent) enqueue(status *pb.WorkerTaskStatus) {
	// Two goroutines may report in the wrong order.
	if a.unacknowledged[status.Id].GetState() <= status.State {
		a.unacknowledged[status.Id] = status
		a.reported.send()
	}
}

// Flush waits until all reports are stored, or ctx ends.
func (a *Agent) Flush(ctx context.Context) error {
	for {
		a.mu.Lock()
		waiting := len(a.unacknowledged)
		a.mu.Unlock()

		if waiting == 0 {
			return nil
		}
		if !sleep(ctx, 20*time.Millisecond) {
			return ctx.Err()
		}
	}
}

// truncate returns valid UTF-8, without which a message can't be encoded.
func truncate(text string, limit int) string {
	text = strings.ToValidUTF8(text, "?")
	return strings.ToValidUTF8(text[:min(len(text), limit)], "")
}
