package raftkv

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// What has become of a request that failed.
var (
	// ErrRejected means that the request is invalid or not allowed. Nothing was changed.
	ErrRejected = errors.New("rejected")
	// ErrNotDone means that the request was not carried out. It is safe to retry after a pause.
	ErrNotDone = errors.New("not done")
	// ErrUnknownOutcome means that the request may have been carried out, or may still be. Check
	// the state before you retry.
	ErrUnknownOutcome = errors.New("outcome unknown")
)

// Why a request was rejected.
var (
	// ErrNotFound means that the object, task or worker does not exist.
	ErrNotFound = errors.New("not found")
	// ErrExists means that the ID or the name is in use.
	ErrExists = errors.New("already exists")
	// ErrConflict means that the object was changed since it was read. Read it again.
	ErrConflict = errors.New("version conflict")
	// ErrFenced means that the write comes from a former leader.
	ErrFenced = errors.New("no longer the leader")
	// ErrRemoved means that this node was removed from the cluster, for good.
	ErrRemoved = errors.New("node removed")
	// ErrLockedOut means that a verified member rejects this node's certificate. The node goes on
	// once an operator has readmitted it, or has written a join token into the file reenroll-token
	// in its directory.
	ErrLockedOut = errors.New("locked out")
)

// reasons maps the names in raft-kv's list of errors.
var reasons = map[string]error{
	"ObjectNotFound":      ErrNotFound,
	"Exists":              ErrExists,
	"NameTaken":           ErrExists,
	"VersionConflict":     ErrConflict,
	"Fenced":              ErrFenced,
	"FenceClosed":         ErrFenced,
	"NodeRemoved":         ErrRemoved,
	"WorkerExcluded":      ErrLockedOut,
	"CertificateRejected": ErrLockedOut,
}

var outcomes = map[string]error{
	"rejected": ErrRejected,
	"not-done": ErrNotDone,
	"unknown":  ErrUnknownOutcome,
}

// Error is the error of a request.
type Error struct {
	// Outcome is [ErrRejected], [ErrNotDone] or [ErrUnknownOutcome].
	Outcome error
	// Reason is the name of the error in raft-kv's reference, such as "InUse". It is empty if no
	// member has given one.
	Reason string

	cause error
}

func (e *Error) Error() string {
	return fmt.Sprintf("%v: %s", e.Outcome, status.Convert(e.cause).Message())
}

// Unwrap returns the outcome, the reason, and the error of gRPC or of the context.
func (e *Error) Unwrap() []error {
	all := []error{e.Outcome, e.cause}
	if reason, ok := reasons[e.Reason]; ok {
		all = append(all, reason)
	}
	return all
}

func rejected(format string, args ...any) error {
	return &Error{Outcome: ErrRejected, cause: fmt.Errorf(format, args...)}
}

// hasReason reports whether a member has given one of these reasons for err.
func hasReason(err error, names ...string) bool {
	var failed *Error
	return errors.As(err, &failed) && slices.Contains(names, failed.Reason)
}

// classify turns the error of a call into an [Error].
func classify(ctx context.Context, err error, trailer metadata.MD, wasSent bool) error {
	outcome, reason := trailer.Get("raft-kv-outcome"), trailer.Get("raft-kv-reason")
	if len(outcome) == 1 && len(reason) == 1 && outcomes[outcome[0]] != nil {
		return &Error{Outcome: outcomes[outcome[0]], Reason: reason[0], cause: err}
	}

	failed := &Error{Outcome: ErrUnknownOutcome, cause: err}
	switch status.Code(err) {
	case codes.InvalidArgument, codes.OutOfRange, codes.PermissionDenied, codes.Unauthenticated,
		codes.Unimplemented:
		failed.Outcome = ErrRejected
	default:
		if !wasSent {
			failed.Outcome = ErrNotDone
		}
	}
	if ctx.Err() != nil {
		failed.cause = fmt.Errorf("%w (%s)", ctx.Err(), status.Convert(err).Message())
	}
	return failed
}

// classified is a gRPC connection whose calls fail with an [Error].
type classified struct{ conn *grpc.ClientConn }

func (c classified) Invoke(
	ctx context.Context, method string, request, response any, options ...grpc.CallOption,
) error {
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, requestTimeout)
		defer cancel()
	}

	var trailer metadata.MD
	var member peer.Peer
	options = append([]grpc.CallOption{grpc.Trailer(&trailer), grpc.Peer(&member)}, options...)
	if err := c.conn.Invoke(ctx, method, request, response, options...); err != nil {
		// gRPC finds this only after it has opened a stream, and reports it like a broken one.
		if message, ok := request.(proto.Message); ok && status.Code(err) == codes.Internal {
			if _, invalid := proto.Marshal(message); invalid != nil {
				return rejected("the request can't be encoded: %w", invalid)
			}
		}
		return classify(ctx, err, trailer, member.Addr != nil)
	}
	return nil
}

func (c classified) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := c.conn.NewStream(ctx, desc, method, options...)
	if err != nil {
		return nil, classify(ctx, err, nil, false)
	}
	return classifiedStream{stream, ctx}, nil
}

type classifiedStream struct {
	grpc.ClientStream
	ctx context.Context
}

func (s classifiedStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if _, isStatus := status.FromError(err); err == nil || !isStatus {
		return err // also io.EOF, which callers compare
	}
	return classify(s.ctx, err, s.Trailer(), true)
}
