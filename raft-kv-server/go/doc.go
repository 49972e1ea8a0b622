// Package raftkv is for the managers and workers of an orchestrator that keeps its state in a
// raft-kv cluster.
//
// A manager calls [Connect], describes its objects with a [Kind], and schedules tasks in a
// [Controller]. A worker calls [StartAgent], and runs what [Agent.Next] tells it to.
//
// Both need a join token and the address of one member. They enroll, renew their certificate,
// follow rotations of the root, learn of the other members, and leave one that hangs.
//
// # Errors
//
// The error of a request matches one of [ErrRejected], [ErrNotDone] and [ErrUnknownOutcome]. Test
// for these, and for reasons such as [ErrConflict], with [errors.Is].
package raftkv

//go:generate ./generate.sh
