package certs

import (
	"bytes"
	"crypto/x509"
	"slices"
	"time"
)

// maxExpiryWarning is the longest time before a certificate's expiry at which a warning begins.
const maxExpiryWarning = 14 * 24 * time.Hour

// warningTime returns when the warning about the expiry of c begins. cert-manager and step-ca renew a certificate when a third of
// its lifetime is left, so the warning covers only the last quarter.
func warningTime(c *x509.Certificate) time.Time {
	return c.NotAfter.Add(-min(c.NotAfter.Sub(c.NotBefore)/4, maxExpiryWarning))
}

// chainOf returns leaf and its issuers among the certificates in some PEM files, the root first. Unlike x509.Certificate.Verify,
// it also works for a chain that has expired or whose root is unknown.
func chainOf(leaf *x509.Certificate, files ...string) []*x509.Certificate {
	var candidates []*x509.Certificate
	for _, file := range files {
		for _, der := range pemBlocks([]byte(file), "CERTIFICATE") {
			if c, err := x509.ParseCertificate(der); err == nil {
				candidates = append(candidates, c)
			}
		}
	}
	// A CA may have been issued again with the same key. Peers then use the certificate that is still valid.
	slices.SortStableFunc(candidates, func(a, b *x509.Certificate) int { return b.NotAfter.Compare(a.NotAfter) })
	chain := []*x509.Certificate{leaf}
	for top := leaf; !bytes.Equal(top.RawIssuer, top.RawSubject); top = chain[0] {
		i := slices.IndexFunc(candidates, func(c *x509.Certificate) bool {
			return bytes.Equal(c.RawSubject, top.RawIssuer) && top.CheckSignatureFrom(c) == nil && !slices.Contains(chain, c)
		})
		if i < 0 {
			break
		}
		chain = slices.Insert(chain, 0, candidates[i])
	}
	return chain
}

// firstExpiring returns the certificate that expires first among those whose warning has begun, or nil.
func firstExpiring(chain []*x509.Certificate, now time.Time) (first *x509.Certificate) {
	for _, c := range chain {
		if now.After(warningTime(c)) && (first == nil || c.NotAfter.Before(first.NotAfter)) {
			first = c
		}
	}
	return first
}

// Expiring returns the most urgent certificate in use, or CA of such a certificate, that has expired or soon will. It returns nil
// if there is none.
func (s *Set) Expiring(now time.Time) *x509.Certificate {
	return firstExpiring(slices.Concat(s.current.Load().chains...), now)
}

// IsLeaf reports whether c is itself a certificate in use, rather than one of their CAs. Certificate.IsCA cannot tell, because
// self-signed certificates often set it.
func (s *Set) IsLeaf(c *x509.Certificate) bool {
	return slices.ContainsFunc(s.current.Load().chains, func(chain []*x509.Certificate) bool { return c.Equal(chain[len(chain)-1]) })
}

// Expires returns the earliest expiry among the certificates in use and their CAs, and when the first warning begins.
func (s *Set) Expires() (expiry, warning time.Time) {
	var expiries, warnings []time.Time
	for _, c := range slices.Concat(s.current.Load().chains...) {
		expiries, warnings = append(expiries, c.NotAfter), append(warnings, warningTime(c))
	}
	return slices.MinFunc(expiries, time.Time.Compare), slices.MinFunc(warnings, time.Time.Compare)
}
