package raftkv

import (
	"crypto/sha256"
	"encoding/hex"

	pb "raft-kv.example/raftkv/raftkvpb"
)

// The messages of the protocol. Those that this package returns are shared: do not change them.
type (
	// Task is a task as managers see it.
	Task = pb.TaskRecord
	// AssignedTask is a task as its worker sees it.
	AssignedTask = pb.WorkerTask
	// Worker is the record of a worker.
	Worker = pb.NodeInfo
	// Ref names an object.
	Ref = pb.StateRef
	// Change is one write; see [CreateTask], [StopTask] and [DeleteTask].
	Change = pb.Change
	// TaskState is the observed or the desired state of a task. It never goes back.
	TaskState = pb.TaskState
	// TokenKind says what a node that enrolls with a join token becomes.
	TokenKind = pb.JoinTokenKind
)

// The kinds of join tokens.
const (
	WorkerToken = pb.JoinTokenKind_JOIN_TOKEN_KIND_WORKER
	// OrchestratorToken is for a manager, which passes it to [Connect].
	OrchestratorToken = pb.JoinTokenKind_JOIN_TOKEN_KIND_ORCHESTRATOR
	// ClientToken is for a client that uses only keys, leases and watches.
	ClientToken = pb.JoinTokenKind_JOIN_TOKEN_KIND_CLIENT
	// MemberToken is for a raft-kv server.
	MemberToken = pb.JoinTokenKind_JOIN_TOKEN_KIND_MEMBER
)

// The states of a task, in their order. A worker reports those from Accepted to Rejected.
const (
	New       = pb.TaskState_TASK_STATE_NEW
	Pending   = pb.TaskState_TASK_STATE_PENDING
	Assigned  = pb.TaskState_TASK_STATE_ASSIGNED
	Accepted  = pb.TaskState_TASK_STATE_ACCEPTED
	Preparing = pb.TaskState_TASK_STATE_PREPARING
	Ready     = pb.TaskState_TASK_STATE_READY
	Starting  = pb.TaskState_TASK_STATE_STARTING
	Running   = pb.TaskState_TASK_STATE_RUNNING
	Complete  = pb.TaskState_TASK_STATE_COMPLETE
	Shutdown  = pb.TaskState_TASK_STATE_SHUTDOWN
	Failed    = pb.TaskState_TASK_STATE_FAILED
	Rejected  = pb.TaskState_TASK_STATE_REJECTED
	Remove    = pb.TaskState_TASK_STATE_REMOVE
	Orphaned  = pb.TaskState_TASK_STATE_ORPHANED
)

// claimLabel marks a task that a restored cluster knows only from its worker. Its value is the
// digest of the spec.
const claimLabel = "raft-kv.claim"

// NewTask returns a task that is to run on a worker, or on none yet if worker is empty. Add labels
// and references before you create it.
func NewTask(service string, slot uint64, worker string, spec []byte) *Task {
	state := Assigned
	if worker == "" {
		state = New
	}
	return &Task{
		Service: service,
		Slot:    slot,
		Node:    worker,
		Spec:    spec,
		Desired: Running,
		Status:  &pb.TaskStatus{State: state},
	}
}

// CreateTask stores a task. Without an ID, it gets a random one.
func CreateTask(task *Task) *Change {
	return &Change{Change: &pb.Change_CreateTask{CreateTask: &pb.NewTask{Task: task}}}
}

// StopTask makes the worker of a task stop it. The record stays, and shows when it has ended.
func StopTask(task *Task) *Change {
	desired := &pb.DesiredState{Id: task.Id, Desired: Shutdown}
	return &Change{Change: &pb.Change_SetDesired{SetDesired: desired}}
}

// DeleteTask deletes a task in any state. Its worker stops it.
func DeleteTask(task *Task) *Change {
	return &Change{Change: &pb.Change_DeleteTask{DeleteTask: task.Id}}
}

// HasEnded reports whether a task has a final state, or was stopped before it had a worker.
func HasEnded(task *Task) bool {
	return task.Status.GetState() > Running || (task.Node == "" && task.Desired > Running)
}

// IsClaimed reports whether a restored cluster knows a task only from its worker. It has no spec
// until it is adopted; see [Leader.ResolveClaims].
func IsClaimed(task *Task) bool { return task.Labels[claimLabel] != "" }

// IsActive reports whether a worker is neither paused nor drained.
func IsActive(worker *Worker) bool {
	return worker.Availability == pb.NodeAvailability_NODE_AVAILABILITY_ACTIVE
}

// TakesTasks reports whether a worker may get new tasks: it is ready and active.
func TakesTasks(worker *Worker) bool {
	return worker.GetState() == pb.NodePresence_NODE_PRESENCE_READY && IsActive(worker)
}

func specDigest(spec []byte) string {
	digest := sha256.Sum256(spec)
	return hex.EncodeToString(digest[:])
}
