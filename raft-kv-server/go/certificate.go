package raftkv

import (
	"context"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	mathrand "math/rand/v2"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"raft-kv.example/raftkv/internal/identity"
	pb "raft-kv.example/raftkv/raftkvpb"
)

const (
	// tokenFile is where an operator writes a join token, to let a refused node enroll again.
	tokenFile = "reenroll-token"
	// minRefusals is when the certificate is suspected. A member that stops or is full causes some
	// refusals, too.
	minRefusals = 3
	// minRejections is when a rejected certificate is no longer taken for a passing fault.
	minRejections = 3
)

// tokenCommands has the command that creates a token, for each role.
var tokenCommands = map[string]string{
	"worker": "raft-kv token create worker",
	"client": "raft-kv token create client --orchestrator",
}

// loadOrEnroll gives the node its first identity.
func (n *node) loadOrEnroll(ctx context.Context, token string) error {
	stored, err := n.dir.Load()
	if err != nil {
		return err
	}
	if stored != nil {
		n.id = stored
		return n.check(stored)
	}

	for pauses := newPauses(10 * time.Second); ; {
		n.id, err = n.enroll(ctx, token)
		// A certificate that was issued and got lost does no harm.
		if !errors.Is(err, ErrNotDone) && !errors.Is(err, ErrUnknownOutcome) {
			return err
		}
		n.log.Warn("can't enroll yet; retrying", "error", err)
		if !sleep(ctx, pauses.NextBackOff()) {
			return errors.Join(ctx.Err(), err)
		}
	}
}

func (n *node) check(id *identity.Identity) error {
	if id.Role() != n.role {
		return rejected("the certificate is for the role %s; enroll with a token of `%s`",
			id.Role(), tokenCommands[n.role])
	}
	if err := id.CheckDate(); err != nil {
		return rejected("%w", err)
	}
	return nil
}

// enroll makes this a new node of the cluster whose root the token pins.
func (n *node) enroll(ctx context.Context, text string) (*identity.Identity, error) {
	token, err := identity.ParseToken(text)
	if err != nil {
		return nil, rejected("a new node needs a valid token: %w", err)
	}
	key, request, err := n.dir.NextKey()
	if err != nil {
		return nil, err
	}

	conn, err := n.dialEnrollment(ctx, token.TLS())
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	issued, err := pb.NewEnrollmentServiceClient(classified{conn}).EnrollNode(ctx,
		&pb.EnrollNodeRequest{Secret: token.Secret, Request: request, Name: n.name})
	if err != nil {
		return nil, err
	}
	return n.store(key, issued.Certificate, "")
}

// dialEnrollment opens a connection for one request of a node without a usable certificate.
func (n *node) dialEnrollment(ctx context.Context, config *tls.Config) (*grpc.ClientConn, error) {
	// A member that is cut off must not get every attempt.
	endpoints := n.endpoints()
	mathrand.Shuffle(len(endpoints), func(i, j int) {
		endpoints[i], endpoints[j] = endpoints[j], endpoints[i]
	})

	verified, failed := dialFirst(ctx, endpoints, config, 2*nextEndpointDelay)
	switch {
	case failed == nil:
	case failed.refusals == len(endpoints):
		return nil, &Error{Outcome: ErrRejected, cause: failed}
	default:
		// One stranger must not end a node whose other members are only away.
		return nil, &Error{Outcome: ErrNotDone, cause: failed}
	}

	return grpc.NewClient("passthrough:///raft-kv",
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return verified, nil }))
}

// store checks a new certificate and writes it. It must be for the given node, unless that is empty.
func (n *node) store(
	key *ecdsa.PrivateKey, issued *pb.IssuedCertificate, node string,
) (*identity.Identity, error) {
	id, err := identity.New(key, issued.GetChain(), issued.GetRoots())
	if err != nil {
		return nil, fmt.Errorf("the cluster has issued an unusable certificate: %w", err)
	}
	if node != "" && id.Node() != node {
		return nil, errors.New("the cluster has issued a certificate of another node")
	}
	if err := n.check(id); err != nil {
		return nil, err
	}
	return id, n.dir.Store(id)
}

// keepCertificate keeps the certificate, the roots and the members current until the node is
// closed. Everything is on disk before it is used.
func (n *node) keepCertificate() {
	pauses, failures := newPauses(20*time.Second), 0
	progress := func() {
		pauses.Reset()
		failures = 0
		n.setStanding(nil)
	}

	for schedule := n.identity().Schedule(); ; {
		n.mu.Lock()
		isRefused := n.refusals >= minRefusals
		n.mu.Unlock()

		var next *identity.Identity
		var err error
		if isRefused {
			next, err = n.rejoin()
		} else if err = n.followTrust(&schedule, progress); err == nil {
			next, err = n.renew()
		}

		pause := time.Second // for the connection with the new certificate
		if err == nil {
			n.switchTo(next)
			schedule = next.Schedule().ReceivedAt(time.Now())
			progress()
		} else if n.ctx.Err() == nil {
			pause = pauses.NextBackOff()
			failures++
			n.noteFailure(err, failures, isRefused)
		}

		select {
		case <-time.After(pause):
		case <-n.connected:
			// A member that ends each connection must not cause a busy loop.
			sleep(n.ctx, 100*time.Millisecond)
		case <-n.ctx.Done():
			return
		}
	}
}

func (n *node) noteFailure(err error, failures int, isRefused bool) {
	switch expired := n.identity().CheckDate(); {
	case errors.Is(err, ErrRemoved):
		n.setStanding(err)
	case isRefused && expired != nil:
		n.setStanding(rejected("%w", expired))
	case isRefused && errors.Is(err, ErrLockedOut) && failures >= minRejections:
		n.setStanding(err)
	}

	switch {
	case failures < minRejections || errors.Is(err, ErrRemoved):
		// The first ones are usually a member that has gone.
	case errors.Is(err, ErrNotDone):
		if failures == minRejections {
			n.log.Warn("no member serves this node; retrying", "error", err)
		}
	case isRefused && errors.Is(err, ErrRejected):
		n.log.Warn("no member accepts this node. If the cluster was restored from a backup that is "+
			"older than this node or its root, write a new join token into "+n.dir.Path(tokenFile),
			"error", err)
	default:
		n.log.Warn("can't keep the certificate up to date; retrying", "error", err)
	}
}

// setStanding takes nil once a member has accepted the node.
func (n *node) setStanding(rejection error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.rejection = rejection
	n.knowsCluster = n.knowsCluster || rejection == nil
	n.standingChanged.send()
}

func (n *node) standing() (knowsCluster bool, rejection error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.knowsCluster, n.rejection
}

func (n *node) switchTo(id *identity.Identity) {
	n.mu.Lock()
	n.id = id
	n.mu.Unlock()

	n.log.Info("this node has a new certificate", "node", id.Node(), "until", id.Chain[0].NotAfter)
	n.reconnect(true)
}

// followTrust stores what a member announces. It returns nil when the certificate must be renewed.
func (n *node) followTrust(schedule *identity.Schedule, onMessage func()) error {
	// This must not depend on the watch, which a full member can refuse.
	if schedule.Wait(time.Now()) == 0 {
		return nil
	}

	ctx, cancel := context.WithCancel(n.ctx)
	defer cancel()
	messages, failed := make(chan *pb.WatchTrustResponse), make(chan error, 1)
	go func() { failed <- n.watchTrust(ctx, messages) }()

	for schedule.Wait(time.Now()) > 0 {
		select {
		case trust := <-messages:
			if err := n.learnTrust(trust, schedule); err != nil {
				return err
			}
			// The pauses must keep growing while only the renewal fails.
			if schedule.Wait(time.Now()) > 0 {
				onMessage()
			}
		case err := <-failed:
			return err
		case <-time.After(schedule.Wait(time.Now())):
		}
	}
	return nil
}

// watchTrust passes on what a member announces, until the stream fails or ctx is cancelled.
func (n *node) watchTrust(ctx context.Context, messages chan<- *pb.WatchTrustResponse) error {
	request := &pb.WatchTrustRequest{Endpoints: withResolved(ctx, n.endpoints())}
	watch, err := pb.NewCertificateServiceClient(n.conn).WatchTrust(ctx, request, grpc.WaitForReady(false))
	if err != nil {
		return err
	}

	for {
		trust, err := watch.Recv()
		if err != nil {
			return err
		}
		select {
		case messages <- trust:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// learnTrust stores the announced members and roots. If certificates are now issued by a different
// root than this node's certificate was, it brings the renewal forward.
func (n *node) learnTrust(trust *pb.WatchTrustResponse, schedule *identity.Schedule) error {
	if err := n.learnMembers(trust.Managers); err != nil {
		return err
	}
	if !n.identity().IsIssuedBy(trust.Issuing) {
		schedule.RootChanged(time.Now(), time.Duration(trust.RenewWithinMs)*time.Millisecond)
		return nil // the new certificate comes with the roots
	}
	return n.learnRoots(trust.Roots)
}

// withResolved adds the IP addresses of the endpoints. A member names the others only to a node
// that knows its own address.
func withResolved(ctx context.Context, endpoints []string) []string {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()

	all := slices.Clone(endpoints)
	for _, endpoint := range endpoints {
		host, port, _ := net.SplitHostPort(endpoint)
		found, _ := net.DefaultResolver.LookupHost(ctx, host)
		for _, address := range found {
			if address != host {
				all = append(all, net.JoinHostPort(address, port))
			}
		}
	}
	return all
}

func (n *node) learnMembers(members []string) error {
	// No other goroutine writes the list.
	if len(members) == 0 || slices.Equal(members, n.learned) {
		return nil
	}
	if err := n.dir.Write(membersFile, []byte(strings.Join(members, "\n")+"\n")); err != nil {
		return err
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	n.learned = members
	return nil
}

func (n *node) learnRoots(roots [][]byte) error {
	old := n.identity()
	if slices.EqualFunc(roots, identity.DER(old.Roots), slices.Equal) {
		return nil
	}
	id, err := old.WithRoots(roots)
	if err != nil {
		return err
	}
	if err := n.dir.StoreRoots(id); err != nil {
		return err
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	n.id = id
	return nil
}

func (n *node) renew() (*identity.Identity, error) {
	key, request, err := n.dir.NextKey()
	if err != nil {
		return nil, err
	}
	issued, err := pb.NewCertificateServiceClient(n.conn).RenewCertificate(n.ctx,
		&pb.RenewCertificateRequest{Request: request}, grpc.WaitForReady(false))
	if err != nil {
		return nil, err
	}
	return n.store(key, issued.Certificate, n.identity().Node())
}

// rejoin gets a certificate in place of a refused one, if an operator has provided for that.
// Otherwise the error says why it is refused.
func (n *node) rejoin() (*identity.Identity, error) {
	old := n.identity()
	if stored, _ := n.dir.Load(); stored != nil && !stored.Chain[0].Equal(old.Chain[0]) {
		return stored, n.check(stored)
	}

	token, err := os.ReadFile(n.dir.Path(tokenFile))
	if errors.Is(err, fs.ErrNotExist) {
		return n.readmit(old)
	} else if err != nil {
		return nil, err
	}

	// Nothing but a token may make a node trust a root that it has retired.
	id, err := n.enroll(n.ctx, string(token))
	if err != nil {
		return nil, err
	}
	// It must not undo a later removal.
	return id, os.Remove(n.dir.Path(tokenFile))
}

func (n *node) readmit(old *identity.Identity) (*identity.Identity, error) {
	key, request, err := n.dir.NextKey()
	if err != nil {
		return nil, err
	}
	digest := sha256.Sum256(append([]byte("raft-kv readmission 1\x00"), request...))
	proof, err := ecdsa.SignASN1(rand.Reader, old.Key, digest[:])
	if err != nil {
		return nil, err
	}

	conn, err := n.dialEnrollment(n.ctx, old.ReadmissionTLS())
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	issued, err := pb.NewEnrollmentServiceClient(classified{conn}).ReadmitNode(n.ctx,
		&pb.ReadmitNodeRequest{Request: request, Old: old.Chain[0].Raw, Proof: proof})
	if err != nil {
		return nil, err
	}
	return n.store(key, issued.Certificate, old.Node())
}
