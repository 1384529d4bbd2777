package certs

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
)

// CRLFile holds the certificate revocation lists (CRLs; RFC 5280, section 5) most recently loaded from a file. Group reloads CRLs
// and certificates separately, so an invalid CRL does not delay a renewal, and an invalid certificate does not delay a
// revocation. CRLFile is safe for concurrent use.
type CRLFile struct {
	name    string
	trust   *Set // holds the CAs that sign the CRLs
	current atomic.Pointer[loadedCRLs]
	refusal atomic.Pointer[error] // the error of the latest reload, if any
}

type loadedCRLs struct {
	crls   []crl
	cas    []*x509.Certificate // the CAs of CRLFile.trust when the file was loaded
	digest [sha256.Size]byte   // hash of the file and the CAs, to detect changes
}

// crl is the part of one CA's revocation list that a node keeps in memory.
type crl struct {
	ca                     *x509.Certificate // the CA that signed the list
	number                 *big.Int          // nil if the CA does not number its lists
	thisUpdate, nextUpdate time.Time         // nextUpdate is zero if the list does not expire
	serials                map[string]bool   // the revoked serial numbers, in decimal
}

// LoadCRLFile reads a file in PEM or DER, which may have at most one CRL for each trusted CA. Errors name the file. An expired
// CRL is not an error, because its revocations still apply; see Expired.
func LoadCRLFile(name string, trust *Set) (*CRLFile, error) {
	f := &CRLFile{name: name, trust: trust}
	f.current.Store(&loadedCRLs{})
	if _, err := f.reload(); err != nil {
		return nil, err
	}
	return f, nil
}

// reload reads the file, and replaces the CRLs if the file or the CAs have changed. After an error, the previous CRLs stay in
// use. Calls must not overlap.
func (f *CRLFile) reload() (changed bool, err error) {
	defer func() { f.refusal.Store(&err) }()
	content, err := readFile(f.name)
	if err != nil {
		return false, err
	}
	previous := f.current.Load()
	caFile := f.trust.current.Load().caFile()
	next := &loadedCRLs{digest: sha256.Sum256(slices.Concat(content, caFile))}
	if next.digest == previous.digest {
		return false, nil
	}
	for _, der := range pemBlocks(caFile, "CERTIFICATE") {
		// Skip a certificate that cannot be parsed, as the Set's CertPool does.
		if ca, err := x509.ParseCertificate(der); err == nil {
			next.cas = append(next.cas, ca)
		}
	}
	if err := next.parse(content); err != nil {
		return false, fmt.Errorf("%s: %w", f.name, err)
	}
	if err := next.checkReplaces(previous); err != nil {
		return false, fmt.Errorf("%s: %w", f.name, err)
	}
	f.current.Store(next)
	return true, nil
}

func pemBlocks(text []byte, kind string) (blocks [][]byte) {
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if block.Type == kind {
			blocks = append(blocks, block.Bytes)
		}
	}
	return blocks
}

// parse adds the CRLs in a file's content.
func (l *loadedCRLs) parse(content []byte) error {
	der := content
	if begun := bytes.Count(content, []byte("-----BEGIN ")); begun > 0 {
		blocks := pemBlocks(content, "X509 CRL")
		// Package pem skips a damaged block, which would silently drop the block's revocations. So check that every BEGIN line
		// gave a CRL.
		if len(blocks) != begun {
			return errors.New("a PEM block is damaged, or is not an X509 CRL; copy the CA's CRL again")
		}
		der = slices.Concat(blocks...)
	}
	if len(der) == 0 {
		return errors.New("the file is empty; use the CA's CRL, even if that revokes nothing")
	}
	for len(der) > 0 {
		list, err := x509.ParseRevocationList(der)
		if err != nil {
			return fmt.Errorf("%w; use CRLs of version 2, in PEM or DER", err)
		}
		if err := l.add(list); err != nil {
			return fmt.Errorf("the CRL of %q %w", list.Issuer, err)
		}
		der = der[len(list.Raw):]
	}
	return nil
}

// add verifies a list, and appends it to l.crls. The text of an error continues the phrase "the CRL of <issuer>".
func (l *loadedCRLs) add(list *x509.RevocationList) error {
	signer := slices.IndexFunc(l.cas, func(ca *x509.Certificate) bool {
		return bytes.Equal(ca.RawSubject, list.RawIssuer) && list.CheckSignatureFrom(ca) == nil
	})
	if signer < 0 {
		return errors.New("is not signed by a trusted CA that may sign CRLs; add its CA to the CA file, also if it is an intermediate one")
	}
	ca := l.cas[signer]
	if l.signedBy(ca) != nil {
		return errors.New("appears twice; keep only the newest")
	}
	unsupported := slices.ContainsFunc(list.Extensions, isUnsupported)
	serials := map[string]bool{}
	for _, entry := range list.RevokedCertificateEntries {
		unsupported = unsupported || slices.ContainsFunc(entry.Extensions, isUnsupported)
		serials[entry.SerialNumber.String()] = true
	}
	if unsupported {
		return errors.New("has an unsupported critical extension; use a complete CRL, and not a partial, delta or indirect one")
	}
	l.crls = append(l.crls, crl{ca: ca, number: list.Number, thisUpdate: list.ThisUpdate, nextUpdate: list.NextUpdate, serials: serials})
	return nil
}

var oidIssuingDistributionPoint = asn1.ObjectIdentifier{2, 5, 29, 28}

// isUnsupported reports whether an extension forbids the use of its CRL (RFC 5280, 5.2 and 5.3).
func isUnsupported(e pkix.Extension) bool {
	if !e.Id.Equal(oidIssuingDistributionPoint) {
		return e.Critical
	}
	// The issuing distribution point extension (section 5.2.5) describes the scope of a CRL. Its fields with tags 0 and 1 name
	// the distribution point, and say that the CRL covers only users. Many complete CRLs have these fields, so both are allowed.
	// A field with a higher tag means that the CRL omits some revoked users, or lists the certificates of another CA.
	const onlyContainsUserCerts = 1
	var fields []asn1.RawValue
	_, err := asn1.Unmarshal(e.Value, &fields)
	return err != nil || slices.ContainsFunc(fields, func(f asn1.RawValue) bool { return f.Tag > onlyContainsUserCerts })
}

// signedBy returns the list that a CA has signed, or nil.
func (l *loadedCRLs) signedBy(ca *x509.Certificate) *crl {
	for i := range l.crls {
		if l.crls[i].isSignedBy(ca) {
			return &l.crls[i]
		}
	}
	return nil
}

// isSignedBy reports whether ca has signed the list. It compares only the CA's name and key, which stay the same when the CA's
// certificate is renewed.
func (c *crl) isSignedBy(ca *x509.Certificate) bool {
	return bytes.Equal(c.ca.RawSubject, ca.RawSubject) && bytes.Equal(c.ca.RawSubjectPublicKeyInfo, ca.RawSubjectPublicKeyInfo)
}

// checkReplaces returns an error if l lacks a CRL that previous has, or has an older version of that CRL. Loading such a file
// would make revoked certificates valid again.
func (l *loadedCRLs) checkReplaces(previous *loadedCRLs) error {
	for _, old := range previous.crls {
		switch next := l.signedBy(old.ca); {
		case !slices.ContainsFunc(l.cas, old.isSignedBy):
			// The CA has been removed from the CA file, so its CRL may be removed too.
		case next == nil:
			return fmt.Errorf("the CRL of %q is missing; add it, or remove that CA from the CA file", old.ca.Subject)
		case next.isOlderThan(&old):
			return fmt.Errorf("the CRL of %q is older than the one in use, which was issued at %s; fetch the newest",
				old.ca.Subject, old.thisUpdate.Format(time.RFC3339))
		}
	}
	return nil
}

func (c *crl) isOlderThan(other *crl) bool {
	// Prefer the CRL numbers, because they do not depend on the CA's clock, and also order two lists that were issued in the same
	// second.
	if c.number != nil && other.number != nil && c.number.Cmp(other.number) != 0 {
		return c.number.Cmp(other.number) < 0
	}
	return c.thisUpdate.Before(other.thisUpdate)
}

// Check returns an error if a CRL lists a client's certificate, or any CA above that certificate. chains is the client's
// tls.ConnectionState.VerifiedChains.
func (f *CRLFile) Check(chains [][]*x509.Certificate) error {
	l := f.current.Load()
	path := slices.Concat(chains...)
	for i := 0; i < len(path); i++ {
		c := path[i]
		for _, list := range l.crls {
			if bytes.Equal(list.ca.RawSubject, c.RawIssuer) && list.serials[c.SerialNumber.String()] {
				return fmt.Errorf("the certificate %s of %q has been revoked by its CA", auth.Serial(c), c.Subject)
			}
		}
		// A verified chain ends at the first CA that is in the CA file, which may be an intermediate CA. Append the issuer of c
		// to path, so that the CAs above the intermediate CA are checked for revocation too.
		for _, ca := range l.cas {
			if bytes.Equal(ca.RawSubject, c.RawIssuer) && !slices.ContainsFunc(path, ca.Equal) {
				path = append(path, ca)
			}
		}
	}
	return nil
}

// Refusal returns the error that made the latest reload refuse the file, or nil if the file is in use.
func (f *CRLFile) Refusal() error { return *f.refusal.Load() }

// Expired describes each CRL in use whose next update was due before now.
func (f *CRLFile) Expired(now time.Time) (descriptions []string) {
	for _, c := range f.current.Load().crls {
		if !c.nextUpdate.IsZero() && now.After(c.nextUpdate) {
			descriptions = append(descriptions, fmt.Sprintf("the CRL of %q expired at %s", c.ca.Subject, c.nextUpdate.Format(time.RFC3339)))
		}
	}
	return descriptions
}
