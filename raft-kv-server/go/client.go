package raftkv

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	pb "raft-kv.example/raftkv/raftkvpb"
)

const (
	probeInterval = 500 * time.Millisecond
	// silenceTimeout is when a member that has sent nothing at all is left, with its requests.
	silenceTimeout = 2500 * time.Millisecond
	// stallTimeout is when new requests go elsewhere because a member serves none. It outlasts an
	// election.
	stallTimeout = 5 * time.Second
)

// Client is the connection of a manager. It is safe for concurrent use.
//
// It is a [grpc.ClientConnInterface] for all services of the package raftkvpb. Their calls wait for
// a connection, fail with an [Error], and end after 30 s unless their context has a deadline.
type Client struct {
	node *node
}

// Connect enrolls if config.Dir has no certificate, and waits until a member has accepted it or ctx
// ends. The token must be one of `raft-kv token create client --orchestrator`.
func Connect(ctx context.Context, config Config) (*Client, error) {
	n, err := startNode(ctx, config, "client")
	if err != nil {
		return nil, err
	}
	client := &Client{n}
	n.tasks.Go(client.watchMember)

	for {
		knowsCluster, err := n.standing()
		if knowsCluster {
			return client, nil
		}
		if err == nil && ctx.Err() != nil {
			err = &Error{Outcome: ErrNotDone, cause: fmt.Errorf("no member has responded: %w", ctx.Err())}
		}
		if err != nil {
			n.close()
			return nil, err
		}

		select {
		case <-n.standingChanged:
		case <-ctx.Done():
		}
	}
}

// Close ends all requests, and the renewal of the certificate.
func (c *Client) Close() { c.node.close() }

// Etcd returns etcd's client for keys, leases, watches and locks. It shares the connection, so do
// not close it or change its endpoints. Its errors are etcd's.
func (c *Client) Etcd() *clientv3.Client { return c.node.etcd }

// Member returns the address of the member that gets new requests; "" if there is none yet.
func (c *Client) Member() string {
	if current := c.current(); current != nil {
		return current.endpoint
	}
	return ""
}

// CreateToken creates a join token for a [WorkerToken] or another kind of node, like `raft-kv token
// create`. The token is valid for ttl, or for a day if ttl is 0. It returns the secret token, and the
// ID with which it can be revoked. The client must be an administrator.
func (c *Client) CreateToken(ctx context.Context, kind TokenKind, ttl time.Duration) (token, id string, err error) {
	if ttl < 0 {
		return "", "", rejected("the lifetime of a token must not be negative")
	}

	// Rounding down could turn a short lifetime into the default.
	seconds := uint64(math.Ceil(ttl.Seconds()))
	request := &pb.CreateJoinTokenRequest{Kind: kind, TtlSeconds: seconds}
	created, err := pb.NewTaskServiceClient(c).CreateJoinToken(ctx, request)
	return created.GetToken(), created.GetId(), err
}

// RevokeNode revokes the certificate of a worker or a client, like `raft-kv node rm`. A worker then
// becomes down, and its record is deleted. The client must be an administrator.
func (c *Client) RevokeNode(ctx context.Context, id string) error {
	_, err := pb.NewTaskServiceClient(c).RevokeNode(ctx, &pb.RevokeNodeRequest{Id: id})
	return err
}

// Invoke implements [grpc.ClientConnInterface].
func (c *Client) Invoke(
	ctx context.Context, method string, request, response any, options ...grpc.CallOption,
) error {
	if _, rejection := c.node.standing(); rejection != nil {
		return rejection
	}
	return c.node.conn.Invoke(ctx, method, request, response, options...)
}

// NewStream implements [grpc.ClientConnInterface].
func (c *Client) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if _, rejection := c.node.standing(); rejection != nil {
		return nil, rejection
	}
	return c.node.conn.NewStream(ctx, desc, method, options...)
}

func (c *Client) client() *Client { return c }

func (c *Client) batch(ctx context.Context, changes ...*Change) (*pb.ApplyResponse, error) {
	return pb.NewStateServiceClient(c).Apply(ctx, &pb.ApplyRequest{Changes: changes})
}

func (c *Client) setStatus(ctx context.Context, request *pb.SetObjectStatusRequest) error {
	_, err := pb.NewStateServiceClient(c).SetObjectStatus(ctx, request)
	return err
}

func (c *Client) current() *member {
	c.node.mu.Lock()
	defer c.node.mu.Unlock()
	return c.node.current
}

// watchMember leaves a member that hangs, is cut off from the others, or can't apply its log.
func (c *Client) watchMember() {
	var watched *member
	var served time.Time

	for sleep(c.node.ctx, probeInterval) {
		current, began := c.current(), time.Now()
		if current == nil {
			continue
		}
		if current != watched {
			watched, served = current, began
		}

		err := c.probe()
		heard := current.heard.Load()
		switch {
		case err == nil || errors.Is(err, ErrRejected):
			served = time.Now()
		case c.current() != current:
		case errors.Is(err, context.DeadlineExceeded) && (heard == nil || heard.Before(began)):
			c.node.log.Warn("leaving a member that does not respond", "member", current.endpoint)
			c.node.leave(current)
		case time.Since(served) > stallTimeout && !errors.Is(err, errNoConnection):
			c.node.log.Warn("leaving a member that serves no requests", "member", current.endpoint)
			c.node.reconnect(false)
		}
	}
}

var errNoConnection = errors.New("there is no connection")

// probe makes a linearizable read, which needs a leader and a current state.
func (c *Client) probe() error {
	if c.node.conn.conn.GetState() != connectivity.Ready {
		return errNoConnection
	}
	ctx, cancel := context.WithTimeout(c.node.ctx, silenceTimeout)
	defer cancel()

	_, err := etcdserverpb.NewKVClient(c.node.conn).Range(ctx,
		&etcdserverpb.RangeRequest{Key: []byte("health"), CountOnly: true}, grpc.WaitForReady(false))
	return err
}
