// Package identity keeps the certificate of a node in its directory, and verifies members with it.
// The files are those that `raft-kv enroll` writes, so that raft-kv and etcdctl can use them.
package identity

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"
)

const (
	// memberName is in the certificate of each member that serves clients.
	memberName = "raft-kv"
	// enrollmentName selects the connections that need no certificate.
	enrollmentName = "enroll.raft-kv"
)

// Identity is a certificate with its key, and the roots that the node trusts. It never changes.
type Identity struct {
	Key *ecdsa.PrivateKey
	// Chain begins with the node's own certificate.
	Chain []*x509.Certificate
	// Roots lists each trusted CA from its signing certificate up to its self-signed root.
	Roots []*x509.Certificate
}

// New checks that certificates in DER form fit to key.
func New(key *ecdsa.PrivateKey, chain, roots [][]byte) (*Identity, error) {
	certificates, chainErr := x509.ParseCertificates(bytes.Join(chain, nil))
	trusted, rootsErr := x509.ParseCertificates(bytes.Join(roots, nil))
	switch err := errors.Join(chainErr, rootsErr); {
	case err != nil:
		return nil, err
	case len(certificates) == 0 || len(trusted) == 0:
		return nil, errors.New("the certificate or its root is missing")
	case !key.PublicKey.Equal(certificates[0].PublicKey):
		return nil, errors.New("the certificate is for another key")
	}
	return &Identity{Key: key, Chain: certificates, Roots: trusted}, nil
}

// WithRoots returns the same certificate with other roots.
func (id *Identity) WithRoots(roots [][]byte) (*Identity, error) {
	return New(id.Key, DER(id.Chain), roots)
}

// DER returns the encoded certificates.
func DER(certificates []*x509.Certificate) (all [][]byte) {
	for _, certificate := range certificates {
		all = append(all, certificate.Raw)
	}
	return all
}

// Role is "worker" or "client", unless the files are those of a member.
func (id *Identity) Role() string { return only(id.Chain[0].Subject.OrganizationalUnit) }

// Node is the ID of the node.
func (id *Identity) Node() string {
	if id.Role() == "client" {
		return id.Chain[0].Subject.SerialNumber
	}
	return id.Chain[0].Subject.CommonName
}

// CheckDate fails if the certificate is not valid now.
func (id *Identity) CheckDate() error {
	leaf, now := id.Chain[0], time.Now()
	if now.Before(leaf.NotBefore) || now.After(leaf.NotAfter) {
		return fmt.Errorf("the certificate is valid only from %s to %s; check the clock, or enroll "+
			"again", leaf.NotBefore.Format(time.DateTime), leaf.NotAfter.Format(time.DateTime))
	}
	return nil
}

// signingCertificates returns the certificates that the node trusts: the first one of each CA. The
// others are there for third-party clients. A company's root must not be trusted, because it also
// certifies the CAs of other clusters.
func (id *Identity) signingCertificates() (signing []*x509.Certificate) {
	beginsCA := true
	for _, certificate := range id.Roots {
		if beginsCA {
			signing = append(signing, certificate)
		}
		beginsCA = bytes.Equal(certificate.RawSubject, certificate.RawIssuer)
	}
	return signing
}

// IsIssuedBy reports whether the newest CA that the certificate leads to has this SHA-256 digest.
// During a rotation, it leads to older ones as well.
func (id *Identity) IsIssuedBy(digest []byte) bool {
	for _, root := range slices.Backward(id.signingCertificates()) {
		options := x509.VerifyOptions{
			Roots:         pool(root),
			Intermediates: pool(id.Chain[1:]...),
			KeyUsages:     []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		}
		if _, err := id.Chain[0].Verify(options); err == nil {
			return hasDigest(root, digest)
		}
	}
	return false
}

// Certificate is what the node presents in a handshake.
func (id *Identity) Certificate() *tls.Certificate {
	return &tls.Certificate{Certificate: DER(id.Chain), PrivateKey: id.Key}
}

// VerifyPeer accepts any node of the same cluster, and returns its ID and role.
func (id *Identity) VerifyPeer(chain []*x509.Certificate) (node, role string, err error) {
	options := x509.VerifyOptions{
		Roots:         pool(id.signingCertificates()...),
		Intermediates: pool(chain[1:]...),
		// Only the certificates of members are also marked for servers.
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	if _, err := chain[0].Verify(options); err != nil {
		return "", "", err
	}
	if only(chain[0].Subject.Organization) != only(id.Chain[0].Subject.Organization) {
		return "", "", errors.New("the peer belongs to another cluster")
	}

	peer := Identity{Chain: chain}
	return peer.Node(), peer.Role(), nil
}

// TLS is the configuration for the client port of a member.
func (id *Identity) TLS() *tls.Config {
	config := newTLS(memberName, id.verify)
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return id.Certificate(), nil
	}
	return config
}

// ReadmissionTLS is the configuration for a node whose certificate is refused.
func (id *Identity) ReadmissionTLS() *tls.Config { return newTLS(enrollmentName, id.verify) }

// verify accepts the members of the node's cluster, and of one that was restored from it.
func (id *Identity) verify(chain []*x509.Certificate) error {
	if err := verifyMember(chain, id.signingCertificates()...); err != nil {
		return err
	}

	cluster := only(id.Chain[0].Subject.Organization)
	isSuccessor := slices.Contains(chain[0].DNSNames, cluster+".predecessor."+memberName)
	if only(chain[0].Subject.Organization) != cluster && !isSuccessor {
		return errors.New("the server belongs to another cluster")
	}
	return nil
}

func verifyMember(chain []*x509.Certificate, roots ...*x509.Certificate) error {
	options := x509.VerifyOptions{
		DNSName:       memberName,
		Roots:         pool(roots...),
		Intermediates: pool(chain[1:]...),
	}
	if _, err := chain[0].Verify(options); err != nil {
		return err
	}
	if only(chain[0].Subject.OrganizationalUnit) != "manager" {
		return errors.New("the server is no member that serves clients")
	}
	return nil
}

func newTLS(name string, verify func(chain []*x509.Certificate) error) *tls.Config {
	return &tls.Config{
		ServerName: name,
		MinVersion: tls.VersionTLS13,
		NextProtos: []string{"h2"},
		// The built-in check knows neither pinned roots nor roles. VerifyConnection replaces it.
		InsecureSkipVerify: true,
		VerifyConnection: func(state tls.ConnectionState) error {
			return verify(state.PeerCertificates)
		},
	}
}

func pool(certificates ...*x509.Certificate) *x509.CertPool {
	all := x509.NewCertPool()
	for _, certificate := range certificates {
		all.AddCert(certificate)
	}
	return all
}

func hasDigest(certificate *x509.Certificate, digest []byte) bool {
	own := sha256.Sum256(certificate.Raw)
	return bytes.Equal(own[:], digest)
}

// only returns the value of a field that a subject must have exactly once.
func only(values []string) string {
	if len(values) != 1 {
		return ""
	}
	return values[0]
}
