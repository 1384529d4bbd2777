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
	"time"
)

// The authority's own files in its directory.
const (
	CAName    = "ca"
	suffixCrt = ".crt"
	suffixKey = ".key"
)

// InitAuthority makes the authority of a cluster in dir: ca.crt, which everybody may have, and ca.key, which signs. One that is there is
// never written over: what it has signed would be worth nothing.
func InitAuthority(dir, cluster string, valid time.Duration) (Made, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return Made{}, err
	}
	t, err := template(pkix.Name{CommonName: "Posthouse cluster " + cluster}, valid)
	if err != nil {
		return Made{}, err
	}
	t.IsCA, t.BasicConstraintsValid, t.MaxPathLenZero = true, true, true
	t.KeyUsage = x509.KeyUsageCertSign | x509.KeyUsageCRLSign
	m, err := write(dir, CAName, t, nil, false)
	if errors.Is(err, fs.ErrExist) {
		return Made{}, fmt.Errorf("%s has an authority, which is left as it is: %w", dir, err)
	}
	return m, err
}

// Request is what a certificate is wanted for: a node, with the hosts by which clients know it (names or addresses), or a user.
type Request struct {
	Node, User string
	Hosts      []string
	Valid      time.Duration
	Overwrite  bool
}

// Made is a certificate and its key as files.
type Made struct {
	Cert, Key string
	Expires   time.Time
}

// Issue makes a certificate that the authority in dir has signed.
func Issue(dir string, r Request) (Made, error) {
	name := r.Node + r.User
	switch {
	case (r.Node == "") == (r.User == ""):
		return Made{}, errors.New("a certificate is for a node or for a user")
	case name == CAName:
		return Made{}, fmt.Errorf("%q is the authority's own name in %s", name, dir)
	case name != filepath.Base(name) || name == "." || name == "..":
		return Made{}, fmt.Errorf("%q can't be the name of a file", name)
	case r.User != "" && len(r.Hosts) > 0:
		return Made{}, errors.New("hosts are for the certificate of a node")
	}
	ca, err := tls.LoadX509KeyPair(filepath.Join(dir, CAName+suffixCrt), filepath.Join(dir, CAName+suffixKey))
	if errors.Is(err, fs.ErrNotExist) {
		return Made{}, fmt.Errorf("%w; `posthouse cert init` makes it", err)
	}
	if err != nil {
		return Made{}, err
	}
	t, err := template(pkix.Name{CommonName: name}, r.Valid)
	if err != nil {
		return Made{}, err
	}
	t.KeyUsage = x509.KeyUsageDigitalSignature
	t.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	if r.Node != "" {
		t.ExtKeyUsage = append(t.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
		t.DNSNames = []string{r.Node}
		for _, host := range r.Hosts {
			if ip := net.ParseIP(host); ip != nil {
				t.IPAddresses = append(t.IPAddresses, ip)
				if ip.To4() == nil {
					continue // no text that a DNS name can have
				}
			}
			t.DNSNames = append(t.DNSNames, host) // an address, too: Qpid Proton looks for it nowhere else
		}
	}
	if last := ca.Leaf.NotAfter; t.NotAfter.After(last) {
		t.NotAfter = last
	}
	m, err := write(dir, name, t, &ca, r.Overwrite)
	if errors.Is(err, fs.ErrExist) {
		return Made{}, fmt.Errorf("%w; --force puts a new one in its place", err)
	}
	return m, err
}

func template(subject pkix.Name, valid time.Duration) (*x509.Certificate, error) {
	if valid <= 0 {
		return nil, fmt.Errorf("a certificate can't be valid for %v", valid)
	}
	now := time.Now()
	return &x509.Certificate{Subject: subject, NotBefore: now.Add(-5 * time.Minute), NotAfter: now.Add(valid)}, nil // clocks differ
}

// write makes a key, has t signed by parent (nil: by itself), and writes both, the key first. Unless it may write over what is there, it
// writes neither if there is either: the key may be kept elsewhere.
func write(dir, name string, t *x509.Certificate, parent *tls.Certificate, overwrite bool) (Made, error) {
	m := Made{Cert: filepath.Join(dir, name+suffixCrt), Key: filepath.Join(dir, name+suffixKey), Expires: t.NotAfter}
	for _, file := range []string{m.Cert, m.Key} {
		if _, err := os.Lstat(file); err == nil && !overwrite {
			return Made{}, &fs.PathError{Op: "write", Path: file, Err: fs.ErrExist}
		}
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return Made{}, err
	}
	issuer, signer := t, crypto.PrivateKey(key)
	if parent != nil {
		issuer, signer = parent.Leaf, parent.PrivateKey
	}
	cert, err := x509.CreateCertificate(rand.Reader, t, issuer, key.Public(), signer)
	if err != nil {
		return Made{}, err
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return Made{}, err
	}
	if err := writePEM(m.Key, "PRIVATE KEY", private, 0o600, overwrite); err != nil {
		return Made{}, err
	}
	return m, writePEM(m.Cert, "CERTIFICATE", cert, 0o644, overwrite)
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
	tmp := name + ".tmp" // a node that looks meanwhile sees one or the other whole
	if err := os.WriteFile(tmp, content, mode); err != nil {
		return err
	}
	return os.Rename(tmp, name)
}
