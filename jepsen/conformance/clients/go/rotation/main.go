// Tests etcd's Go client while the CA is replaced. Like many programs, it reads its certificate and
// the trusted roots only at its start. It repeats its checks until it is killed.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"math"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const (
	roundTimeout = 30 * time.Second
	roundPause   = 200 * time.Millisecond
)

// network opens the client's connections, and can close them all.
type network struct {
	mutex sync.Mutex
	open  []net.Conn
	// The length of the shortest chain from a member's certificate to a trusted root.
	chain int
}

func (n *network) dial(ctx context.Context, address string) (net.Conn, error) {
	connection, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.open = append(n.open, connection)
	return connection, nil
}

func (n *network) verified(state tls.ConnectionState) error {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.chain = min(n.chain, len(state.VerifiedChains[0]))
	return nil
}

// disconnect closes all connections. It returns the length of their shortest chain.
func (n *network) disconnect() int {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	for _, connection := range n.open {
		connection.Close()
	}
	chain := n.chain
	n.open, n.chain = nil, math.MaxInt
	return chain
}

func connect(n *network) (*clientv3.Client, error) {
	certificate, err := tls.LoadX509KeyPair(os.Getenv("CERT"), os.Getenv("KEY"))
	if err != nil {
		return nil, err
	}
	pem, err := os.ReadFile(os.Getenv("CA"))
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	return clientv3.New(clientv3.Config{
		Endpoints: strings.Split(os.Getenv("ENDPOINTS"), ","),
		TLS: &tls.Config{
			RootCAs: roots, Certificates: []tls.Certificate{certificate}, VerifyConnection: n.verified,
		},
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(n.dial)},
	})
}

// check sends requests to every member, and writes a value that the watch must report.
func check(client *clientv3.Client, events clientv3.WatchChan, value string) error {
	ctx, cancel := context.WithTimeout(context.Background(), roundTimeout)
	defer cancel()
	for _, endpoint := range client.Endpoints() {
		// This request uses a connection of its own.
		if _, err := client.Status(ctx, endpoint); err != nil {
			return fmt.Errorf("%s: %w", endpoint, err)
		}
	}
	// The client repeats reads until it has reconnected, but not writes.
	if _, err := client.Get(ctx, "rotation"); err != nil {
		return fmt.Errorf("get: %w", err)
	}
	put, err := client.Put(ctx, "rotation", value)
	if err != nil {
		return fmt.Errorf("put: %w", err)
	}
	select {
	case response := <-events:
		event := response.Events
		if len(event) != 1 || string(event[0].Kv.Value) != value || event[0].Kv.ModRevision != put.Header.Revision {
			return fmt.Errorf("revision %d was written, but the watch reports: %v", put.Header.Revision, response)
		}
	case <-ctx.Done():
		return fmt.Errorf("the watch does not report revision %d", put.Header.Revision)
	}
	return nil
}

func main() {
	network := &network{chain: math.MaxInt}
	client, err := connect(network)
	if err != nil {
		log.Fatal(err)
	}
	events := client.Watch(context.Background(), "rotation")
	for round := 0; ; round++ {
		if err := check(client, events, fmt.Sprint(round)); err != nil {
			log.Fatalf("round %d: %v", round, err)
		}
		log.Printf("completed round %d with chains of %d certificates", round, network.disconnect())
		time.Sleep(roundPause)
	}
}
