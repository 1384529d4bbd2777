package certs

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"log/slog"
	"math/big"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// holder is a certificate with its key. It can act as a CA or as a client.
type holder struct {
	t    *testing.T
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

// newHolder returns a certificate that parent has signed, or a root if parent is nil.
func newHolder(t *testing.T, name string, serial int64, parent *holder) *holder {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	h := &holder{t: t, key: key, cert: &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, SerialNumber: big.NewInt(serial), NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}}
	if parent == nil {
		parent = h
	}
	der, err := x509.CreateCertificate(rand.Reader, h.cert, parent.cert, key.Public(), parent.key)
	if err != nil {
		t.Fatal(err)
	}
	if h.cert, err = x509.ParseCertificate(der); err != nil {
		t.Fatal(err)
	}
	return h
}

// revoking returns the template of a CRL that is valid for an hour.
func revoking(number int64, revoked ...*holder) *x509.RevocationList {
	list := &x509.RevocationList{Number: big.NewInt(number), ThisUpdate: time.Now(), NextUpdate: time.Now().Add(time.Hour)}
	for _, h := range revoked {
		entry := x509.RevocationListEntry{SerialNumber: h.cert.SerialNumber, RevocationTime: time.Now()}
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries, entry)
	}
	return list
}

func (h *holder) signDER(list *x509.RevocationList) []byte {
	der, err := x509.CreateRevocationList(rand.Reader, list, h.cert, h.key)
	if err != nil {
		h.t.Fatal(err)
	}
	return der
}

func (h *holder) signPEM(list *x509.RevocationList) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: h.signDER(list)})
}

// crlGroup is a Group with a CRL file.
type crlGroup struct {
	*Group
	t       *testing.T
	files   Files
	crlFile string
	changes int
	logged  bytes.Buffer
}

func newCRLGroup(t *testing.T, crls []byte, cas ...*holder) *crlGroup {
	t.Helper()
	dir := newCADir(t)
	g := &crlGroup{t: t, files: files(dir, "a"), crlFile: filepath.Join(dir, "ca.crl")}
	g.trust(cas...)
	g.write(g.crlFile, crls)
	set := load(t, g.files)
	f, err := LoadCRLFile(g.crlFile, set)
	if err != nil {
		t.Fatal(err)
	}
	g.Group = NewGroup(slog.New(slog.NewTextHandler(&g.logged, nil)), nil, set)
	g.AddCRLs(f, func() { g.changes++ })
	return g
}

func (g *crlGroup) write(file string, parts ...[]byte) {
	if err := os.WriteFile(file, slices.Concat(parts...), 0o600); err != nil {
		g.t.Fatal(err)
	}
}

func (g *crlGroup) trust(cas ...*holder) {
	var blocks [][]byte
	for _, ca := range cas {
		blocks = append(blocks, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca.cert.Raw}))
	}
	g.write(g.files.CA, blocks...)
}

// replace writes the CRL file, polls twice, and returns the log of the polls.
func (g *crlGroup) replace(crls ...[]byte) string {
	g.write(g.crlFile, crls...)
	g.logged.Reset()
	g.poll(time.Now(), false)
	g.poll(time.Now(), false)
	return g.logged.String()
}

func (g *crlGroup) wantRevoked(want bool, chain ...*holder) {
	g.t.Helper()
	var certificates []*x509.Certificate
	for _, h := range chain {
		certificates = append(certificates, h.cert)
	}
	if err := g.crls.Check([][]*x509.Certificate{certificates}); (err != nil) != want {
		g.t.Errorf("%s: got %v, want revoked=%t", chain[0].cert.Subject, err, want)
	}
}

func TestCRLRevokesOnlyWhatItsCAHasIssued(t *testing.T) {
	east, west := newHolder(t, "east", 1, nil), newHolder(t, "west", 1, nil)
	alice, bob := newHolder(t, "alice", 7, east), newHolder(t, "bob", 7, west)
	g := newCRLGroup(t, east.signDER(revoking(1, alice)), east, west)
	g.wantRevoked(true, alice, east)
	g.wantRevoked(false, bob, west)

	g.replace(east.signPEM(revoking(2)), west.signPEM(revoking(1, bob)))
	g.wantRevoked(false, alice, east)
	g.wantRevoked(true, bob, west)

	g.replace(west.signDER(revoking(2)), east.signDER(revoking(3, alice)))
	g.wantRevoked(true, alice, east)
	g.wantRevoked(false, bob, west)
	if g.changes != 2 {
		t.Errorf("got %d changes, want 2", g.changes)
	}
}

func TestRevokedCARevokesEverythingBelowIt(t *testing.T) {
	root := newHolder(t, "root", 1, nil)
	region := newHolder(t, "region", 2, root)
	airport := newHolder(t, "airport", 3, region)
	alice := newHolder(t, "alice", 4, airport)

	g := newCRLGroup(t, root.signPEM(revoking(1, region)), root)
	g.wantRevoked(true, alice, airport, region, root)

	// The chain ends at the first CA that is in the CA file.
	g = newCRLGroup(t, root.signPEM(revoking(1)), root, region, airport)
	g.wantRevoked(false, alice, airport)
	g.replace(root.signPEM(revoking(2, region)))
	g.wantRevoked(true, alice, airport)
}

func TestInvalidCRLIsRefusedAndTheOldOneStays(t *testing.T) {
	ca, other := newHolder(t, "ca", 1, nil), newHolder(t, "other", 1, nil)
	impostor := newHolder(t, "ca", 1, nil)
	alice := newHolder(t, "alice", 2, ca)
	g := newCRLGroup(t, ca.signPEM(revoking(5, alice)), ca, other)

	earlier := revoking(5)
	earlier.ThisUpdate = time.Now().Add(-time.Hour)
	delta := revoking(6)
	delta.ExtraExtensions = []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, 27}, Critical: true, Value: []byte{2, 1, 5}}}
	for _, x := range []struct {
		name    string
		content []byte
		want    string
	}{
		{"empty", nil, "is empty"},
		{"text", []byte("404 not found"), "malformed"},
		{"cut DER", ca.signDER(revoking(6))[:100], "malformed"},
		{"cut second block", slices.Concat(ca.signPEM(revoking(6)), other.signPEM(revoking(1))[:100]), "damaged"},
		{"forged", impostor.signPEM(revoking(6)), "not signed by a trusted CA"},
		{"lower number", ca.signPEM(revoking(4)), "older than the one in use"},
		{"only that of another CA", other.signPEM(revoking(6)), "is missing"},
		{"same number, but earlier", ca.signPEM(earlier), "older than the one in use"},
		{"two of one CA", slices.Concat(ca.signPEM(revoking(6)), ca.signPEM(revoking(7))), "appears twice"},
		{"delta", ca.signPEM(delta), "critical extension"},
	} {
		if log := g.replace(x.content); strings.Count(log, "level=ERROR") > 1 || !strings.Contains(log, x.want) {
			t.Errorf("%s: want one error with %q in the log:\n%s", x.name, x.want, log)
		}
		g.wantRevoked(true, alice, ca)
		g.replace(ca.signPEM(revoking(5, alice))) // so that the next error is logged even if it has the same text
	}
}

func TestCRLMayNameItsDistributionPoint(t *testing.T) {
	ca := newHolder(t, "ca", 1, nil)
	alice := newHolder(t, "alice", 2, ca)
	list := revoking(1, alice)
	onlyUsers := []byte{0x30, 3, 0x81, 1, 0xff}
	list.ExtraExtensions = []pkix.Extension{{Id: oidIssuingDistributionPoint, Critical: true, Value: onlyUsers}}
	g := newCRLGroup(t, ca.signPEM(list), ca)
	g.wantRevoked(true, alice, ca)

	partial := revoking(2)
	onlyCAs := []byte{0x30, 3, 0x82, 1, 0xff}
	partial.ExtraExtensions = []pkix.Extension{{Id: oidIssuingDistributionPoint, Critical: true, Value: onlyCAs}}
	g.replace(ca.signPEM(partial))
	g.wantRevoked(true, alice, ca)
}

func TestCAAndItsCRLAreReplacedTogether(t *testing.T) {
	old, next := newHolder(t, "old", 1, nil), newHolder(t, "next", 1, nil)
	alice := newHolder(t, "alice", 2, next)
	g := newCRLGroup(t, old.signPEM(revoking(9)), old)
	g.trust(next)
	if log := g.replace(next.signPEM(revoking(1, alice))); strings.Contains(log, "level=ERROR") {
		t.Error(log)
	}
	g.wantRevoked(true, alice, next)
}

func TestBadCertificateDelaysNoRevocation(t *testing.T) {
	ca := newHolder(t, "ca", 1, nil)
	alice := newHolder(t, "alice", 2, ca)
	g := newCRLGroup(t, ca.signPEM(revoking(1)), ca)
	g.write(g.files.Cert, []byte("half a certificate"))
	g.replace(ca.signPEM(revoking(2, alice)))
	g.wantRevoked(true, alice, ca)
}
