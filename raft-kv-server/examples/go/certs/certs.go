// Package certs uses the certificate that `raft-kv cert renew --watch` keeps current.
package certs

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
)

// Config reads the files in dir again for each connection, so renewals and CA rotations need no restart.
func Config(dir string) *tls.Config {
	return &tls.Config{
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			cert, err := tls.LoadX509KeyPair(filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem"))
			return &cert, err
		},
		// The built-in check can't reload its roots. VerifyConnection replaces it.
		InsecureSkipVerify: true,
		VerifyConnection: func(state tls.ConnectionState) error {
			roots, err := os.ReadFile(filepath.Join(dir, "cacert.pem"))
			if err != nil {
				return err
			}
			// Of the certificates for servers, only those of managers have this name. The witness has another one.
			options := x509.VerifyOptions{DNSName: "raft-kv", Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
			options.Roots.AppendCertsFromPEM(roots)
			for _, cert := range state.PeerCertificates[1:] {
				options.Intermediates.AddCert(cert)
			}
			_, err = state.PeerCertificates[0].Verify(options)
			return err
		},
	}
}
