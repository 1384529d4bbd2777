package certs

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/textfile"
)

// CAName is the base name of the CA's own files.
const (
	CAName    = "ca"
	suffixCrt = ".crt"
	suffixKey = ".key"
)

// InitCA creates a cluster's CA in dir: the public ca.crt and the signing key ca.key. It never overwrites an existing CA, because
// that would invalidate every certificate that the CA has issued.
func InitCA(dir, cluster string, validity time.Duration) (Issued, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return Issued{}, err
	}
	tmpl, err := template(pkix.Name{CommonName: "Posthouse cluster " + cluster}, validity)
	if err != nil {
		return Issued{}, err
	}
	tmpl.IsCA = true
	tmpl.BasicConstraintsValid = true
	tmpl.MaxPathLenZero = true
	tmpl.KeyUsage = x509.KeyUsageCertSign | x509.KeyUsageCRLSign
	issued, err := write(pairIn(dir, CAName), tmpl, nil, false)
	if errors.Is(err, fs.ErrExist) {
		return Issued{}, fmt.Errorf("%s already has a CA, which was left unchanged: %w", dir, err)
	}
	return issued, err
}

// Request describes a certificate to issue. Exactly one of Node and User must be set. Hosts lists the DNS names and IP
// addresses by which clients reach the node.
type Request struct {
	Node, User string
	Hosts      []string
	Validity   time.Duration
	Overwrite  bool
}

// Issued holds the paths of a new certificate and its key.
type Issued struct {
	Cert    string    `json:"cert"`
	Expires time.Time `json:"expires"` // in UTC
	Key     string    `json:"key"`
	Serial  string    `json:"serial"` // in hexadecimal, as OpenSSL prints it
	// Replaces is the serial number of the certificate that Renew has overwritten. Copies of the old certificate stay valid.
	Replaces string `json:"replaces,omitempty"`
}

// Issue creates a certificate that is signed by the CA in dir, and writes the certificate and its key to dir. The certificate
// expires no later than the CA.
func Issue(dir string, r Request) (Issued, error) {
	name := r.Node + r.User
	switch {
	case (r.Node == "") == (r.User == ""):
		return Issued{}, errors.New("specify either a node or a user")
	case name == CAName:
		return Issued{}, fmt.Errorf("the name %q is reserved for the CA's files in %s", name, dir)
	case name != filepath.Base(name) || name == "." || name == "..":
		return Issued{}, fmt.Errorf("%q is not a valid file name", name)
	case r.User != "" && len(r.Hosts) > 0:
		return Issued{}, errors.New("only a node's certificate can have hosts")
	}
	ca, err := loadCA(dir)
	if err != nil {
		return Issued{}, err
	}
	if err := checkCase(dir, name); err != nil {
		return Issued{}, err
	}
	tmpl, err := template(pkix.Name{CommonName: name}, r.Validity)
	if err != nil {
		return Issued{}, err
	}
	tmpl.KeyUsage = x509.KeyUsageDigitalSignature
	tmpl.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	if r.Node != "" {
		tmpl.ExtKeyUsage = append(tmpl.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
		tmpl.DNSNames = []string{r.Node}
		for i, host := range r.Hosts {
			if host == r.Node || slices.Contains(r.Hosts[:i], host) {
				continue
			}
			if ip := net.ParseIP(host); ip != nil {
				tmpl.IPAddresses = append(tmpl.IPAddresses, ip)
				if ip.To4() == nil {
					continue // an IPv6 address is not a valid DNS name
				}
			}
			// IPv4 addresses are listed as DNS names too, because Qpid Proton checks only DNS names.
			tmpl.DNSNames = append(tmpl.DNSNames, host)
		}
	}
	issued, err := write(pairIn(dir, name), tmpl, ca, r.Overwrite)
	if errors.Is(err, fs.ErrExist) {
		return Issued{}, fmt.Errorf("%w; `posthouse cert renew` keeps its names, and --force replaces it", err)
	}
	return issued, err
}

// Renew replaces a certificate and its key. The new certificate has the same names and usages, and is signed by the CA in dir.
// Unless otherCA is set, that CA must have signed the old certificate too. The old certificate may have expired.
func Renew(dir string, p Pair, validity time.Duration, otherCA bool) (Issued, error) {
	ca, err := loadCA(dir)
	if err != nil {
		return Issued{}, err
	}
	old, err := ReadCertificate(p.Cert)
	switch {
	case err != nil:
		return Issued{}, err
	case old.IsCA:
		return Issued{}, fmt.Errorf("%s is a CA's certificate; name a node's or a user's", p.Cert)
	case !otherCA && old.CheckSignatureFrom(ca.Leaf) != nil:
		return Issued{}, fmt.Errorf("the CA in %s did not sign %s; check --dir, or pass --new-ca if you are replacing the CA", dir, p.Cert)
	}
	tmpl, err := template(old.Subject, validity)
	if err != nil {
		return Issued{}, err
	}
	tmpl.KeyUsage = x509.KeyUsageDigitalSignature
	tmpl.ExtKeyUsage = old.ExtKeyUsage
	tmpl.DNSNames = old.DNSNames
	tmpl.IPAddresses = old.IPAddresses
	tmpl.URIs = old.URIs
	tmpl.EmailAddresses = old.EmailAddresses
	issued, err := write(p, tmpl, ca, true)
	issued.Replaces = auth.Serial(old)
	return issued, err
}

// FindCA returns the CA's directory for a certificate that Issue or `posthouse cluster init` has written, or "" if no CA key is
// found.
func FindCA(certFile string) string {
	dir := filepath.Dir(certFile)
	for _, candidate := range []string{dir, filepath.Join(dir, "..", CAName)} {
		if _, err := os.Stat(pairIn(candidate, CAName).Key); err == nil {
			return candidate
		}
	}
	return ""
}

// ReadCertificate returns the certificate at the start of a PEM file, without verifying it.
func ReadCertificate(file string) (*x509.Certificate, error) {
	text, err := textfile.Read(file)
	if err != nil {
		return nil, err
	}
	block, _ := pem.Decode(text)
	if block == nil || block.Type != "CERTIFICATE" {
		return nil, fmt.Errorf("%s does not begin with a certificate in PEM; name a file that ends in .crt", file)
	}
	c, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return c, nil
}

func pairIn(dir, name string) Pair {
	return Pair{filepath.Join(dir, name+suffixCrt), filepath.Join(dir, name+suffixKey)}
}

func loadCA(dir string) (*tls.Certificate, error) {
	p := pairIn(dir, CAName)
	ca, err := textfile.ReadKeyPair(p.Cert, p.Key)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w; name the CA's directory with --dir, or create a CA with `posthouse cert init`", err)
	}
	return &ca, err
}

// checkCase refuses a name that differs only in case from the name of a certificate in dir. DNS names are case-insensitive in
// TLS, and so are file names on some file systems.
func checkCase(dir, name string) error {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		if other, ok := strings.CutSuffix(e.Name(), suffixCrt); ok && other != name && strings.EqualFold(other, name) {
			return fmt.Errorf("%q differs only in case from %s; choose another name", name, filepath.Join(dir, e.Name()))
		}
	}
	return err
}

func template(subject pkix.Name, validity time.Duration) (*x509.Certificate, error) {
	if validity <= 0 {
		return nil, fmt.Errorf("invalid validity period %v", validity)
	}
	now := time.Now()
	// NotBefore is backdated to allow for clock skew.
	return &x509.Certificate{Subject: subject, NotBefore: now.Add(-5 * time.Minute), NotAfter: now.Add(validity)}, nil
}

// write generates a key, signs the template with parent (or self-signs if parent is nil), and writes the key and then the
// certificate. Unless overwrite is set, write fails without writing anything if either file exists. Even a certificate without a
// key file may be in use, because its key may be stored elsewhere.
func write(p Pair, tmpl *x509.Certificate, parent *tls.Certificate, overwrite bool) (Issued, error) {
	if parent != nil && tmpl.NotAfter.After(parent.Leaf.NotAfter) {
		tmpl.NotAfter = parent.Leaf.NotAfter
	}
	issued := Issued{Cert: p.Cert, Key: p.Key, Expires: tmpl.NotAfter.UTC()}
	for _, file := range []string{issued.Cert, issued.Key} {
		if _, err := os.Lstat(file); err == nil && !overwrite {
			return Issued{}, &fs.PathError{Op: "write", Path: file, Err: fs.ErrExist}
		}
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return Issued{}, err
	}
	issuer, signer := tmpl, crypto.PrivateKey(key)
	if parent != nil {
		issuer, signer = parent.Leaf, parent.PrivateKey
	}
	cert, err := x509.CreateCertificate(rand.Reader, tmpl, issuer, key.Public(), signer)
	if err != nil {
		return Issued{}, err
	}
	signed, err := x509.ParseCertificate(cert) // to learn the random serial number that CreateCertificate chose
	if err != nil {
		return Issued{}, err
	}
	issued.Serial = auth.Serial(signed)
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return Issued{}, err
	}
	if err := writePEM(issued.Key, "PRIVATE KEY", private, 0o600, overwrite); err != nil {
		return Issued{}, err
	}
	return issued, writePEM(issued.Cert, "CERTIFICATE", cert, 0o644, overwrite)
}

func writePEM(name, kind string, der []byte, mode os.FileMode, overwrite bool) error {
	content := pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
	if !overwrite {
		f, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
		if err != nil {
			return err
		}
		_, err = f.Write(content)
		return errors.Join(err, f.Close())
	}
	tmp := name + ".tmp" // Write and rename, so that a reloading node never reads a partial file.
	if err := os.WriteFile(tmp, content, mode); err != nil {
		return err
	}
	return os.Rename(tmp, name)
}
