package identity

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"testing"
	"time"
)

type keyPair struct {
	certificate *x509.Certificate
	key         *ecdsa.PrivateKey
}

// issue signs template with issuer, or with its own key if issuer is nil.
func issue(t *testing.T, template *x509.Certificate, issuer *keyPair) *keyPair {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	if issuer == nil {
		issuer = &keyPair{template, key}
	}

	template.NotAfter = time.Now().Add(time.Hour)
	der, err := x509.CreateCertificate(rand.Reader, template, issuer.certificate, key.Public(), issuer.key)
	if err != nil {
		t.Fatal(err)
	}
	certificate, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return &keyPair{certificate, key}
}

func TestOtherCAsOfTheCompanyAreNotTrusted(t *testing.T) {
	ca := func(name string, issuer *keyPair) *keyPair {
		subject := pkix.Name{CommonName: name}
		return issue(t, &x509.Certificate{Subject: subject, IsCA: true, BasicConstraintsValid: true}, issuer)
	}
	memberOf := func(issuer *keyPair) []*x509.Certificate {
		subject := pkix.Name{Organization: []string{"cluster"}, OrganizationalUnit: []string{"manager"}}
		member := issue(t, &x509.Certificate{Subject: subject, DNSNames: []string{memberName}}, issuer)
		return []*x509.Certificate{member.certificate, issuer.certificate}
	}
	company, next := ca("company", nil), ca("next", nil)
	production, staging := ca("production", company), ca("staging", company)
	roots := []*x509.Certificate{production.certificate, company.certificate, next.certificate}
	node := Identity{Chain: memberOf(production), Roots: roots}

	for issuer, isTrusted := range map[*keyPair]bool{production: true, next: true, staging: false} {
		if err := node.verify(memberOf(issuer)); (err == nil) != isTrusted {
			t.Errorf("a member of %s: %v", issuer.certificate.Subject.CommonName, err)
		}
	}
}
