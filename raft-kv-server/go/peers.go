package raftkv

import (
	"crypto/tls"
	"fmt"
)

// Peer is the node at the other end of a connection that uses [Client.TLSConfig] or
// [Agent.TLSConfig].
type Peer struct {
	// ID is the ID of the node, as in [Agent.ID], [Client.ID] and `raft-kv node ls`.
	ID string
	// Role is "worker", "client" or, for a member of the cluster, "manager". Managers that use this
	// module are clients.
	Role string
}

// TLSConfig returns a configuration for your own connections between managers and workers, for
// example to stream logs. It works on both the client's and the server's side, presents this node's
// current certificate, and follows renewals and CA rotations.
//
// The other side must have a certificate of the same cluster, and accept must return true for it.
// Host names are not checked. Only members know which certificates are revoked, so a removed node is
// accepted until its certificate expires, unless accept refuses it.
func (c *Client) TLSConfig(accept func(Peer) bool) *tls.Config { return c.node.peerTLS(accept) }

// TLSConfig is like [Client.TLSConfig], with the certificate of this worker.
func (a *Agent) TLSConfig(accept func(Peer) bool) *tls.Config { return a.node.peerTLS(accept) }

// ID is the ID of this node. It changes if the node enrolls again.
func (c *Client) ID() string { return c.node.identity().Node() }

func (n *node) peerTLS(accept func(Peer) bool) *tls.Config {
	verify := func(state tls.ConnectionState) error {
		id, role, err := n.identity().VerifyPeer(state.PeerCertificates)
		if err == nil && !accept(Peer{ID: id, Role: role}) {
			return fmt.Errorf("the %s %s is not accepted", role, id)
		}
		return err
	}

	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
			return n.identity().Certificate(), nil
		},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return n.identity().Certificate(), nil
		},
		// The built-in checks use fixed roots and need a host name. VerifyConnection replaces them.
		ClientAuth:         tls.RequireAnyClientCert,
		InsecureSkipVerify: true,
		VerifyConnection:   verify,
	}
}
