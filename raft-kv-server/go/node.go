package raftkv

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/gofrs/flock"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"

	"raft-kv.example/raftkv/internal/identity"
)

const (
	// requestTimeout is the time limit of a request whose context has none.
	requestTimeout = 30 * time.Second
	connectTimeout = 5 * time.Second
	// nextEndpointDelay is how long one endpoint has before the next one is tried, too.
	nextEndpointDelay = 500 * time.Millisecond
	// drainTime is how long the requests on a replaced connection have to end.
	drainTime = 5 * time.Second
	// membersFile lists the client addresses of the members, one on each line.
	membersFile = "managers"
)

// Config is the configuration of a manager or a worker. The same one works for its first start and
// for all later ones.
type Config struct {
	// Dir keeps the certificate and what else must survive a restart. It is created if necessary.
	// Each process needs its own.
	Dir string
	// Name is shown to operators.
	Name string
	// Endpoints are client addresses of members, as HOST:PORT, usually with the port 2379. One is
	// enough: a node that reaches a member directly learns of the others, and of later ones.
	Endpoints []string
	// Token is a join token. It is used only if Dir has no certificate yet.
	Token string
	// Logger is [slog.Default] if it is nil.
	Logger *slog.Logger
}

// node is what managers and workers share: a certificate that is kept current, and one gRPC
// connection that moves from member to member.
type node struct {
	dir   identity.Dir
	lock  *flock.Flock
	name  string
	role  string
	given []string
	log   *slog.Logger

	etcd *clientv3.Client
	conn classified
	// ctx ends with close, which then waits for the tasks.
	ctx   context.Context
	stop  context.CancelFunc
	tasks sync.WaitGroup

	// connected is sent to when a member has accepted the certificate.
	connected signal
	// standingChanged is sent to when rejection or knowsCluster have changed.
	standingChanged signal

	mu      sync.Mutex
	id      *identity.Identity
	learned []string
	current *member
	// target is the placeholder that gRPC dials. Another one makes it open a new connection.
	target int
	// resumeAfter is the endpoint that is tried last for the next connection.
	resumeAfter string
	// spread is the longest random pause before a lost connection is replaced. If a member has
	// died, all its workers are at this point.
	spread time.Duration
	// isExpected says that the next connection was asked for, and so needs no pause.
	isExpected bool
	// refusals counts the attempts since the last connection that the certificate may have failed.
	refusals int
	// rejection says why the certificate is of no use; nil as long as it may be.
	rejection    error
	knowsCluster bool
}

// startNode enrolls, unless the directory has a certificate. It does not wait for a connection.
func startNode(ctx context.Context, config Config, role string) (*node, error) {
	if config.Dir == "" || config.Name == "" || len(config.Endpoints) == 0 {
		return nil, rejected("the configuration needs Dir, Name and Endpoints")
	}
	n := &node{
		dir:             identity.Dir(config.Dir),
		name:            config.Name,
		role:            role,
		log:             cmp.Or(config.Logger, slog.Default()),
		connected:       newSignal(),
		standingChanged: newSignal(),
		isExpected:      true,
	}
	for _, endpoint := range config.Endpoints {
		endpoint = strings.TrimSuffix(strings.TrimPrefix(endpoint, "https://"), "/")
		if _, _, err := net.SplitHostPort(endpoint); err != nil {
			return nil, rejected("invalid endpoint: %w; use HOST:PORT", err)
		}
		n.given = append(n.given, endpoint)
	}

	if err := n.lockDir(); err != nil {
		return nil, err
	}
	err := n.loadOrEnroll(ctx, config.Token)
	if err == nil {
		n.readMembers()
		err = n.open()
	}
	if err != nil {
		n.lock.Close()
		return nil, err
	}
	return n, nil
}

// lockDir keeps a second process from taking the session of a healthy one.
func (n *node) lockDir() error {
	if err := os.MkdirAll(string(n.dir), 0o700); err != nil {
		return err
	}

	n.lock = flock.New(n.dir.Path("lock"))
	isLocked, err := n.lock.TryLock()
	if err == nil && !isLocked {
		return rejected("another process uses %s; stop it, or give this one a directory of its own", n.dir)
	}
	return err
}

func (n *node) readMembers() {
	text, err := os.ReadFile(n.dir.Path(membersFile))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		// The given endpoints may still work.
		n.log.Warn("the list of members can't be read", "error", err)
	}
	n.learned = strings.Fields(string(text))
}

// open creates the gRPC connection. etcd's client owns it, and sees it as one without TLS: dial
// chooses the member and performs the handshake.
func (n *node) open() (err error) {
	pauses := grpcbackoff.DefaultConfig
	pauses.BaseDelay, pauses.MaxDelay = 100*time.Millisecond, time.Second

	n.etcd, err = clientv3.New(clientv3.Config{
		Endpoints: []string{"http://" + placeholder(0)},
		Logger:    zap.NewNop(),
		DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(n.dial),
			grpc.WithConnectParams(grpc.ConnectParams{
				Backoff:           pauses,
				MinConnectTimeout: 2 * connectTimeout,
			}),
			grpc.WithDefaultCallOptions(grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(math.MaxInt32)),
		},
	})
	if err != nil {
		return err
	}

	n.conn = classified{n.etcd.ActiveConnection()}
	n.ctx, n.stop = context.WithCancel(context.Background())
	n.tasks.Go(n.keepCertificate)
	return nil
}

func (n *node) close() {
	n.stop()
	n.tasks.Wait()
	n.etcd.Close() // it reports nothing but that it is closed
	n.lock.Close()
}

const placeholderPrefix = "raft-kv-connection-"

func placeholder(target int) string { return fmt.Sprint(placeholderPrefix, target) }

// dial is called by gRPC whenever it needs a connection.
func (n *node) dial(ctx context.Context, target string) (net.Conn, error) {
	if !strings.HasPrefix(target, placeholderPrefix) {
		// etcd's client asks one particular member, for example for its status.
		dialer := tls.Dialer{Config: n.identity().TLS()}
		return dialer.DialContext(ctx, "tcp", strings.TrimPrefix(target, "https://"))
	}

	n.mu.Lock()
	spread := n.spread
	if n.isExpected {
		spread = 0
	}
	n.isExpected = false
	n.mu.Unlock()
	if !sleep(ctx, randomUpTo(spread)) {
		return nil, ctx.Err()
	}

	next, failed := dialFirst(ctx, n.nextEndpoints(), n.identity().TLS(), nextEndpointDelay)

	n.mu.Lock()
	defer n.mu.Unlock()
	if failed != nil {
		n.refusals += min(failed.refusals, 1)
		return nil, failed
	}
	if target == placeholder(n.target) {
		next.onFirstRead = n.noteAcceptance
		n.current, n.resumeAfter = next, next.endpoint
	}
	return next, nil
}

func (n *node) noteAcceptance(err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	switch {
	case err == nil:
		n.refusals = 0
		n.connected.send()
	case !errors.Is(err, net.ErrClosed):
		n.refusals++
	}
}

// endpoints returns the learned members first. The order is that of rendezvous hashing: each node
// has its own, and a new member moves only those that prefer it.
func (n *node) endpoints() []string {
	n.mu.Lock()
	defer n.mu.Unlock()

	seed := n.name
	rank := func(endpoint string) []byte {
		digest := sha256.Sum256([]byte(seed + " " + endpoint))
		return digest[:]
	}
	sorted := func(endpoints []string) []string {
		byRank := func(a, b string) int { return slices.Compare(rank(a), rank(b)) }
		return slices.SortedFunc(slices.Values(endpoints), byRank)
	}
	if n.id != nil {
		seed = n.id.Node()
	}

	isLearned := func(endpoint string) bool { return slices.Contains(n.learned, endpoint) }
	return slices.Concat(sorted(n.learned), slices.DeleteFunc(sorted(n.given), isLearned))
}

// nextEndpoints puts the member last whose connection has ended.
func (n *node) nextEndpoints() []string {
	all := n.endpoints()

	n.mu.Lock()
	defer n.mu.Unlock()
	next := slices.Index(all, n.resumeAfter) + 1
	return slices.Concat(all[next:], all[:next])
}

// leave ends the connection to a member that hangs. The next one goes to another member.
func (n *node) leave(hung *member) {
	n.mu.Lock()
	n.isExpected = n.isExpected || hung == n.current
	n.mu.Unlock()

	// TLS would first try to send its last message.
	hung.Conn.(*tls.Conn).NetConn().Close()
}

// reconnect sends new calls over a new connection, to the preferred member or to the next one.
func (n *node) reconnect(toPreferred bool) {
	n.mu.Lock()
	defer n.mu.Unlock()

	if old := n.current; old != nil {
		// Streams would stay on it for ever.
		time.AfterFunc(drainTime, func() { n.leave(old) })
	}
	if toPreferred {
		n.resumeAfter = ""
	}
	n.current, n.isExpected, n.refusals = nil, true, 0
	n.target++
	n.etcd.SetEndpoints("http://" + placeholder(n.target))
}

func (n *node) identity() *identity.Identity {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.id
}

// signal wakes one goroutine. It is not lost if that one is busy.
type signal chan struct{}

func newSignal() signal { return make(signal, 1) }

func (s signal) send() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// sleep reports whether the time has passed before ctx has ended.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return true
	case <-ctx.Done():
		return false
	}
}

func randomUpTo(limit time.Duration) time.Duration { return rand.N(limit + 1) }

// newPauses returns random pauses that double from 100 ms.
func newPauses(longest time.Duration) *backoff.ExponentialBackOff {
	pauses := backoff.NewExponentialBackOff()
	pauses.InitialInterval, pauses.Multiplier, pauses.MaxInterval = 100*time.Millisecond, 2, longest
	return pauses
}
