package certs

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// newCADir returns a directory with a CA, a node's certificate and a user's certificate.
func newCADir(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	if _, err := InitCA(dir, "test", time.Hour); err != nil {
		t.Fatal(err)
	}
	for _, r := range []Request{{Node: "a", Hosts: []string{"10.0.0.1", "::1", "a.example.com"}, Validity: time.Hour},
		{User: "bob", Validity: time.Hour}} {
		if _, err := Issue(dir, r); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func files(dir, name string) Files {
	return Files{filepath.Join(dir, name+".crt"), filepath.Join(dir, name+".key"), filepath.Join(dir, "ca.crt")}
}

func load(t *testing.T, f Files) *Set {
	t.Helper()
	s, err := Load(f)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// A node's certificate is valid for the node's name and hosts. A user's is a client certificate without hosts.
func TestIssuedCertificatesAreValidOnlyForTheirNames(t *testing.T) {
	dir := newCADir(t)
	roots := load(t, files(dir, "a")).current.Load().ca
	for name, x := range map[string]struct {
		usage x509.ExtKeyUsage
		hosts map[string]bool
	}{
		"a":   {x509.ExtKeyUsageServerAuth, map[string]bool{"a": true, "10.0.0.1": true, "::1": true, "a.example.com": true, "b": false}},
		"bob": {x509.ExtKeyUsageClientAuth, map[string]bool{"bob": false, "a": false}},
	} {
		leaf := load(t, files(dir, name)).current.Load().certs[0].Leaf
		if _, err := leaf.Verify(x509.VerifyOptions{Roots: roots, KeyUsages: []x509.ExtKeyUsage{x.usage}}); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		for host, good := range x.hosts {
			if err := leaf.VerifyHostname(host); (err == nil) != good {
				t.Errorf("%s as %s: %v", name, host, err)
			}
		}
		if user, err := User(leaf); user != name || err != nil {
			t.Errorf("%s: got user %q, %v", name, user, err)
		}
	}
	if names := load(t, files(dir, "a")).current.Load().certs[0].Leaf.DNSNames; !slices.Equal(names,
		[]string{"a", "10.0.0.1", "a.example.com"}) {
		t.Errorf("got DNS names %q; Qpid Proton needs the IPv4 address among them", names)
	}
	info, err := os.Stat(filepath.Join(dir, "a.key"))
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("got key mode %v, %v, want 0600", info.Mode(), err)
	}
	if _, err := User(&x509.Certificate{}); err == nil {
		t.Error("User accepted a certificate without a common name")
	}
}

func TestIssueRefusesBadRequestsAndCapsValidity(t *testing.T) {
	dir := newCADir(t)
	for want, r := range map[string]Request{
		"either a node or a user": {Validity: time.Hour},
		"a node or a user":        {Node: "a", User: "b", Validity: time.Hour},
		"reserved for the CA":     {Node: "ca", Validity: time.Hour},
		"not a valid file name":   {User: "../bob", Validity: time.Hour},
		"can have hosts":          {User: "eve", Hosts: []string{"x"}, Validity: time.Hour},
		"differs only in case":    {Node: "A", Validity: time.Hour, Overwrite: true},
		"invalid validity period": {User: "eve"},
	} {
		if _, err := Issue(dir, r); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%+v: %v, want %q", r, err, want)
		}
	}
	if _, err := Issue(dir, Request{Node: "a", Validity: time.Hour}); !errors.Is(err, fs.ErrExist) ||
		!strings.Contains(err.Error(), "--force") {
		t.Errorf("issuing over an existing certificate: %v", err)
	}
	if _, err := InitCA(dir, "test", time.Hour); !errors.Is(err, fs.ErrExist) || !strings.Contains(err.Error(), "left unchanged") {
		t.Errorf("creating a second CA: %v", err)
	}
	if _, err := Issue(t.TempDir(), Request{Node: "a", Validity: time.Hour}); err == nil ||
		!strings.Contains(err.Error(), "posthouse cert init") {
		t.Errorf("without a CA: %v", err)
	}
	m, err := Issue(dir, Request{User: "long", Validity: 100 * time.Hour})
	if err != nil || time.Until(m.Expires) > time.Hour {
		t.Errorf("the certificate expires at %v, after its CA: %v", m.Expires, err)
	}
}

// Keys are often moved elsewhere. A certificate whose key is missing must not get a new key that does not match it.
func TestMissingKeyIsNotReplaced(t *testing.T) {
	dir := newCADir(t)
	for _, x := range []struct {
		name  string
		again func() error
	}{
		// first, while the CA's key still exists
		{"a", func() error { _, err := Issue(dir, Request{Node: "a", Validity: time.Hour}); return err }},
		{CAName, func() error { _, err := InitCA(dir, "test", time.Hour); return err }},
	} {
		key := files(dir, x.name).Key
		if err := os.Remove(key); err != nil {
			t.Fatal(err)
		}
		if err := x.again(); !errors.Is(err, fs.ErrExist) {
			t.Errorf("%s: %v", x.name, err)
		}
		if _, err := os.Stat(key); err == nil {
			t.Errorf("%s got a key that does not match its certificate", x.name)
		}
	}
}

func TestLoadExplainsUnusableCertificateFiles(t *testing.T) {
	dir, other := newCADir(t), newCADir(t)
	expired := filepath.Join(dir, "old")
	if _, err := Issue(dir, Request{User: "old", Validity: time.Nanosecond}); err != nil {
		t.Fatal(err)
	}
	good := files(dir, "a")
	for want, f := range map[string]Files{
		"no such file":     {good.Cert + "x", good.Key, good.CA},
		"does not match":   {good.Cert, filepath.Join(other, "a.key"), good.CA},
		"has expired on":   {expired + ".crt", expired + ".key", good.CA},
		"holds no certifi": {good.Cert, good.Key, good.Key},
	} {
		if _, err := Load(f); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%+v: %v, want %q", f, err, want)
		}
		if f.CA != good.CA {
			continue
		}
		if _, err := Load(good, Pair{f.Cert, f.Key}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%+v as an extra certificate: got %v, want %q", f, err, want)
		}
	}
}

// A changed file is reloaded, and an invalid one is ignored.
func TestWatchReloadsOnlyValidCertificates(t *testing.T) {
	dir := newCADir(t)
	f := files(dir, "a")
	s := load(t, f)
	first := s.current.Load()
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() { NewGroup(slog.New(slog.DiscardHandler), nil, s).Watch(ctx, time.Millisecond); close(done) }()
	defer func() { cancel(); <-done }()
	until := func(what string, ok func() bool) {
		t.Helper()
		for deadline := time.Now().Add(20 * time.Second); !ok(); time.Sleep(time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatal("timed out waiting until " + what)
			}
		}
	}
	if err := os.WriteFile(f.Cert, []byte("half"), 0o644); err != nil {
		t.Fatal(err)
	}
	if _, err := Issue(dir, Request{Node: "a", Validity: time.Hour, Overwrite: true}); err != nil {
		t.Fatal(err)
	}
	until("the new certificate is in use", func() bool { return s.current.Load() != first })
	cfg, err := s.Server().GetConfigForClient(nil)
	if err != nil || cfg.Certificates[0].Leaf.SerialNumber.Cmp(first.certs[0].Leaf.SerialNumber) == 0 ||
		cfg.ClientAuth != tls.VerifyClientCertIfGiven {
		t.Errorf("the server still presents the old certificate: %v", err)
	}
}

// A client gets the certificate that matches the requested name, also after a reload. Other clients get the main one.
func TestServerNameSelectsTheCertificate(t *testing.T) {
	dir := newCADir(t)
	issue := func(overwrite bool) {
		t.Helper()
		if _, err := Issue(dir,
			Request{Node: "shop", Hosts: []string{"shop.example.org"}, Validity: time.Hour, Overwrite: overwrite}); err != nil {
			t.Fatal(err)
		}
	}
	issue(false)
	second := files(dir, "shop")
	s, err := Load(files(dir, "a"), Pair{second.Cert, second.Key})
	if err != nil {
		t.Fatal(err)
	}
	presented := func(name string) *x509.Certificate {
		t.Helper()
		ours, theirs := net.Pipe()
		defer ours.Close()
		defer theirs.Close()
		go func() { _ = tls.Server(ours, s.Server()).Handshake() }()
		c := tls.Client(theirs, &tls.Config{ServerName: name, InsecureSkipVerify: true})
		if err := c.Handshake(); err != nil {
			t.Fatalf("%q: %v", name, err)
		}
		return c.ConnectionState().PeerCertificates[0]
	}
	for name, want := range map[string]string{"a.example.com": "a", "shop.example.org": "shop", "other.example.net": "a", "": "a"} {
		if got := presented(name).Subject.CommonName; got != want {
			t.Errorf("server name %q: got the certificate of %q, want %q", name, got, want)
		}
	}
	old := presented("shop.example.org").SerialNumber
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() { NewGroup(slog.New(slog.DiscardHandler), nil, s).Watch(ctx, time.Millisecond); close(done) }()
	defer func() { cancel(); <-done }()
	issue(true)
	for deadline := time.Now().Add(20 * time.Second); presented("shop.example.org").SerialNumber.Cmp(old) == 0; {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting for the new certificate")
		}
	}
}

func TestUser(t *testing.T) {
	for name, ok := range map[string]bool{"alice": true, "": false, "$operator": false} {
		user, err := User(&x509.Certificate{Subject: pkix.Name{CommonName: name}})
		if ok != (err == nil) || (ok && user != name) {
			t.Errorf("%q: %q, %v", name, user, err)
		}
	}
}

func TestRenewKeepsTheNamesAndReplacesTheKey(t *testing.T) {
	dir, other := newCADir(t), newCADir(t)
	for _, name := range []string{"a", "bob"} {
		leaf := func() *x509.Certificate { return load(t, files(dir, name)).current.Load().certs[0].Leaf }
		names := func(c *x509.Certificate) string {
			return fmt.Sprint(c.Subject, c.DNSNames, c.IPAddresses, c.ExtKeyUsage)
		}
		old := leaf()
		if _, err := Renew(dir, pairIn(dir, name), time.Hour, false); err != nil {
			t.Fatal(err)
		}
		if got := leaf(); names(got) != names(old) || slices.Equal(got.RawSubjectPublicKeyInfo, old.RawSubjectPublicKeyInfo) {
			t.Errorf("got %s, want %s with a new key", names(got), names(old))
		}
	}
	for want, p := range map[string]Pair{
		"--new-ca":              pairIn(other, "a"),
		"is a CA's certificate": pairIn(dir, CAName),
		"does not begin with":   {files(dir, "a").Key, files(dir, "a").Key},
	} {
		if _, err := Renew(dir, p, time.Hour, false); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", p.Cert, err, want)
		}
	}
}
