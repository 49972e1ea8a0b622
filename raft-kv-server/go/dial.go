package raftkv

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
)

// member is a TLS connection to a member. It is its own remote address, by which a stream finds it.
type member struct {
	net.Conn
	endpoint string
	// heard is when the last bytes have arrived; nil before the first.
	heard atomic.Pointer[time.Time]
	// onFirstRead learns whether the member has accepted the certificate. TLS 1.3 shows that only
	// after the handshake.
	onFirstRead func(err error)
}

func (m *member) Read(buffer []byte) (int, error) {
	count, err := m.Conn.Read(buffer)
	if m.heard.Load() == nil && m.onFirstRead != nil {
		m.onFirstRead(err)
	}
	if count > 0 {
		m.heard.Store(new(time.Now()))
	}
	return count, err
}

func (m *member) RemoteAddr() net.Addr { return m }
func (m *member) Network() string      { return "tcp" }
func (m *member) String() string       { return m.endpoint }

// memberOf returns the connection of a stream.
func memberOf(stream grpc.ClientStream) *member {
	found, _ := peer.FromContext(stream.Context())
	return found.Addr.(*member)
}

// dialError says why no endpoint has accepted a connection.
type dialError struct {
	causes []error
	// refusals is the number of handshakes that have failed, and not because of the network.
	refusals int
}

func (e *dialError) Error() string {
	return fmt.Sprintf("no member could be reached at its client port: %v", e.causes)
}

// dialFirst connects to the first of the endpoints that completes a handshake. One that does not
// respond holds up the next one only for delay.
func dialFirst(
	ctx context.Context, endpoints []string, config *tls.Config, delay time.Duration,
) (*member, *dialError) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	type attempt struct {
		member *member
		err    error
	}
	attempts := make(chan attempt)
	returned := make(chan struct{})
	defer close(returned)

	try := func(endpoint string) {
		conn, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", endpoint)
		result := attempt{member: &member{Conn: conn, endpoint: endpoint}, err: err}
		select {
		case attempts <- result:
		case <-returned:
			if err == nil {
				conn.Close()
			}
		}
	}

	failed := &dialError{}
	for started := 0; len(failed.causes) < len(endpoints); {
		var next <-chan time.Time
		if started < len(endpoints) {
			go try(endpoints[started])
			started++
			next = time.After(delay)
		}

		select {
		case <-next:
		case result := <-attempts:
			if result.err == nil {
				return result.member, nil
			}
			failed.causes = append(failed.causes, fmt.Errorf("%s: %w", result.member, result.err))
			if isRefusal(result.err) {
				failed.refusals++
			}
		}
	}
	return nil, failed
}

// isRefusal reports whether TLS has failed a handshake, and not the network.
func isRefusal(err error) bool {
	var operation *net.OpError
	if errors.As(err, &operation) {
		return operation.Op == "remote error"
	}
	return !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, context.Canceled) &&
		!errors.Is(err, io.EOF) && !errors.Is(err, io.ErrUnexpectedEOF)
}
