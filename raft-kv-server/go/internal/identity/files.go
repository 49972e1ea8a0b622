package identity

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/google/renameio/v2"
)

const (
	rootsFile = "cacert.pem"
	chainFile = "cert.pem"
	keyFile   = "key.pem"
	// nextKeyFile has the key of a request, until its certificate is stored.
	nextKeyFile = "next-key.pem"
)

// Dir is the directory of a node.
type Dir string

// Path returns the path of a file in the directory.
func (d Dir) Path(name string) string { return filepath.Join(string(d), name) }

// Load reads the identity. It returns nil if the node has none yet.
func (d Dir) Load() (*Identity, error) {
	chain, err := d.readPEM(chainFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	roots, rootsErr := d.readPEM(rootsFile)
	if err := errors.Join(err, rootsErr); err != nil {
		return nil, err
	}

	// The process may have ended before the last step of Store.
	if next, err := d.readKey(nextKeyFile); err == nil {
		if id, err := New(next, chain, roots); err == nil {
			return id, d.useNextKey()
		}
	}

	key, err := d.readKey(keyFile)
	if err != nil {
		return nil, err
	}
	id, err := New(key, chain, roots)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", d.Path(chainFile), err)
	}
	return id, nil
}

// NextKey returns the key for the next certificate, and a signing request for it. The key is on
// disk first, so that a request whose response was lost can be repeated.
func (d Dir) NextKey() (key *ecdsa.PrivateKey, request []byte, err error) {
	key, err = d.readKey(nextKeyFile)
	if errors.Is(err, fs.ErrNotExist) {
		key, err = d.createNextKey()
	}
	if err != nil {
		return nil, nil, err
	}

	request, err = x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, key)
	return key, request, err
}

func (d Dir) createNextKey() (*ecdsa.PrivateKey, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	return key, d.writePEM(nextKeyFile, "PRIVATE KEY", der)
}

// Store writes an identity with the key of [Dir.NextKey].
func (d Dir) Store(id *Identity) error {
	if err := d.StoreRoots(id); err != nil {
		return err
	}
	if err := d.writePEM(chainFile, "CERTIFICATE", DER(id.Chain)...); err != nil {
		return err
	}
	return d.useNextKey()
}

// StoreRoots writes only the roots of an identity.
func (d Dir) StoreRoots(id *Identity) error {
	return d.writePEM(rootsFile, "CERTIFICATE", DER(id.Roots)...)
}

func (d Dir) useNextKey() error {
	if err := os.Rename(d.Path(nextKeyFile), d.Path(keyFile)); err != nil {
		return err
	}
	return d.sync()
}

// Write replaces a file atomically and durably. Only its owner can read it.
func (d Dir) Write(name string, content []byte) error {
	err := renameio.WriteFile(d.Path(name), content, 0o600,
		renameio.WithTempDir(string(d)), renameio.WithStaticPermissions(0o600))
	if err != nil {
		return err
	}
	return d.sync()
}

func (d Dir) sync() error {
	dir, err := os.Open(string(d))
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

func (d Dir) writePEM(name, kind string, blocks ...[]byte) error {
	var text []byte
	for _, der := range blocks {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})...)
	}
	return d.Write(name, text)
}

// readPEM returns at least one block.
func (d Dir) readPEM(name string) (blocks [][]byte, err error) {
	text, err := os.ReadFile(d.Path(name))
	if err != nil {
		return nil, err
	}
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		blocks = append(blocks, block.Bytes)
	}
	if len(blocks) == 0 {
		return nil, fmt.Errorf("%s is not in PEM form", d.Path(name))
	}
	return blocks, nil
}

func (d Dir) readKey(name string) (*ecdsa.PrivateKey, error) {
	blocks, err := d.readPEM(name)
	if err != nil {
		return nil, err
	}
	parsed, _ := x509.ParsePKCS8PrivateKey(blocks[0])
	key, ok := parsed.(*ecdsa.PrivateKey)
	if !ok {
		return nil, fmt.Errorf("%s has no ECDSA key in PKCS #8 form", d.Path(name))
	}
	return key, nil
}
