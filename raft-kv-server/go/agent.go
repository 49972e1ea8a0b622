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
	maxProblemBytes     = 512
	// closeTimeout is how long Close waits for the cluster.
	closeTimeout = 5 * time.Second
)

// ErrSessionTaken means that another process uses the certificate of this worker, and that the
// cluster can't tell the two apart. This happens if a running virtual machine is cloned.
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
	// Removed has the IDs of tasks that no longer belong to this worker. Their logs can be
	// deleted. If a manager uses an ID again, the new task is started by later changes, once you have
	// reported the end of the removed task.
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
	// instance tells this process from others with the same certificate.
	instance uint64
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
	started            *startedTasks
	// unacknowledged has the newest status of each task that no member has confirmed.
	unacknowledged map[string]*pb.WorkerTaskStatus
	// member is the one with the session, and endSession ends that.
	member     string
	endSession context.CancelCauseFunc
	// lostAt is when the session is lost, unless a later heartbeat is answered; zero if there is none
	// to lose.
	lostAt time.Time
	isLost bool
	// hadSession says whether this process has ever had a session.
	hadSession bool
	// ownProblem and diskProblem say why this worker can't run tasks.
	ownProblem, diskProblem error
	// isClosing says that the session is to be closed once all reports are stored.
	isClosing bool
	// ended says why there will be no more sessions. hasEnded is closed when it is set.
	ended    error
	hasEnded chan struct{}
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
		instance:       instanceOf(n.lock.Path()),
		hasEnded:       make(chan struct{}),
		changed:        newSignal(),
		reported:       newSignal(),
		tasks:          map[string]*AssignedTask{},
		objects:        map[ObjectKey]*pb.WorkerObject{},
		started:        started,
		unacknowledged: map[string]*pb.WorkerTaskStatus{},
		endSession:     func(error) {},
	}
	// The earlier process may have been cut off for some time already.
	for _, task := range started.byID {
		if task.mayRun() {
			a.lostAt = time.Now().Add(defaultHeartbeat)
		}
	}
	n.tasks.Go(a.keepSession)
	return a, nil
}

// Close shuts the worker down cleanly. It takes no more tasks, rejects the tasks that it has not
// started, sends the remaining reports, and releases its session for its next process.
//
// It waits at most five seconds for the cluster. If no member responds, the session times out.
func (a *Agent) Close() {
	a.mu.Lock()
	a.ownProblem, a.isClosing = errors.New("it is shutting down"), true
	hasSession := a.member != ""

	// Otherwise these tasks would wait until this worker is down.
	for id, task := range a.tasks {
		if task.Desired == Running && task.Reported < Starting && a.started.byID[id] == nil {
			a.enqueue(&pb.WorkerTaskStatus{
				Id: id, Created: task.Created, State: Rejected, Error: "its worker has shut down",
			})
		}
	}
	a.reported.send()
	a.mu.Unlock()

	// A process without a session has nothing to release, and must not delay its own exit.
	if hasSession {
		select {
		case <-a.hasEnded:
		case <-time.After(closeTimeout):
			a.node.log.Warn("no member has confirmed the shutdown; the session will time out")
		}
	}
	a.node.close()
}

// SetProblem tells the managers why this worker can't run tasks, or with nil that it can again. While
// it has a problem, the worker is unhealthy: it keeps its tasks, but gets no new ones.
//
// The agent reports a full or hung disk automatically. Use this method for anything else, such as a
// container runtime that is down, and before you stop the tasks for a shutdown.
func (a *Agent) SetProblem(problem error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.ownProblem = problem
	a.reported.send()
}

// describe returns what the managers should know about this worker. The caller holds the lock.
func (a *Agent) describe() *pb.WorkerDescription {
	description := &pb.WorkerDescription{Description: a.description}
	for _, problem := range []error{a.diskProblem, a.ownProblem} {
		if problem != nil {
			description.Problem = truncate(problem.Error(), maxProblemBytes)
		}
	}
	return description
}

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
		for _, id := range a.started.decide(&changes, a.tasks) {
			a.enqueue(&pb.WorkerTaskStatus{Id: id, Created: a.tasks[id].Created, State: Shutdown})
		}
		a.hasNews = a.started.hasReleased()
	default:
		return Changes{}, false
	}

	changes.Tasks, changes.Objects = maps.Clone(a.tasks), maps.Clone(a.objects)
	return changes, true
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
	if a.started.report(message) {
		a.enqueue(message)
	} else if a.started.hasReleased() {
		a.hasNews = true
		a.changed.send()
	}
}

// enqueue is called with the lock.
func (a *Agent) enqueue(status *pb.WorkerTaskStatus) {
	// Two goroutines may report in the wrong order.
	waiting := a.unacknowledged[status.Id]
	if waiting.GetCreated() != status.Created || waiting.GetState() <= status.State {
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
