package identity

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base32"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"slices"
	"strings"
)

const secretBytes = 21

var tokenEncoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

// Token is a join token: RAFTKV-1-<digest of the root>-<secret and checksum>.
type Token struct {
	root []byte
	// Secret is the form that a request contains.
	Secret string
}

// ParseToken reads a join token. No error contains any part of the text.
func ParseToken(text string) (Token, error) {
	rest, ok := strings.CutPrefix(strings.TrimSpace(text), "RAFTKV-1-")
	if !ok {
		return Token{}, errors.New("it is no join token; `raft-kv token create` creates one")
	}

	first, second, _ := strings.Cut(strings.ToLower(rest), "-")
	root, rootErr := tokenEncoding.DecodeString(first)
	tail, tailErr := tokenEncoding.DecodeString(second)
	if rootErr != nil || tailErr != nil || len(root) != sha256.Size || len(tail) != secretBytes+4 {
		return Token{}, errors.New("it is truncated or damaged; copy it again")
	}

	secret, checksum := tail[:secretBytes], binary.BigEndian.Uint32(tail[secretBytes:])
	if crc32.Checksum(slices.Concat(root, secret), crc32.MakeTable(crc32.Castagnoli)) != checksum {
		return Token{}, errors.New("it is damaged; copy it again")
	}
	return Token{root: root, Secret: tokenEncoding.EncodeToString(secret)}, nil
}

// TLS is the configuration for an enrollment. It accepts only members with the token's root.
func (t Token) TLS() *tls.Config {
	return newTLS(enrollmentName, func(chain []*x509.Certificate) error {
		for _, certificate := range chain[1:] {
			if hasDigest(certificate, t.root) {
				return verifyMember(chain, certificate)
			}
		}
		return errors.New("the server does not belong to the token's cluster, or the cluster's root " +
			"was replaced since the token was created; nothing was sent to it. " +
			"Check the address, or ask the cluster for a new token")
	})
}
