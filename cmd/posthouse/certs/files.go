package certs

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Files names PEM files. Cert holds the certificate and its intermediates. CA holds the roots that the peer's
// certificate must chain to. If CA is empty, a client uses the system's roots, and a server does not request a client
// certificate.
type Files struct{ Cert, Key, CA string }

// Pair names the PEM files of an additional certificate, which is selected by the server name that a client requests
// (SNI).
type Pair struct{ Cert, Key string }

// Set holds the certificates most recently loaded from Files. New connections use the latest ones; existing connections
// are not affected. It is safe for concurrent use.
type Set struct {
	files   Files
	extra   []Pair
	log     *slog.Logger
	current atomic.Pointer[loaded]

	reloading sync.Mutex // keeps a slow reload from replacing the result of a later one
}

type loaded struct {
	cert     tls.Certificate
	extra    []tls.Certificate
	ca       *x509.CertPool // nil if Files.CA is empty
	contents contents
}

// contents holds the files' contents, to detect changes. Modification times are too coarse for that.
type contents []string

// expiryWarning is the remaining validity below which loading a certificate logs a warning.
const expiryWarning = 14 * 24 * time.Hour

// Load reads the files. Errors name the file. A Server presents one of the extra certificates if the requested server
// name matches it and not the main certificate.
func Load(files Files, log *slog.Logger, extra ...Pair) (*Set, error) {
	s := &Set{files: files, extra: extra, log: log}
	if _, err := s.Reload(); err != nil {
		return nil, err
	}
	return s, nil
}

// Reload reads the files and, if their contents have changed, uses them for new connections. After an error the
// previous certificates stay in use.
func (s *Set) Reload() (changed bool, err error) {
	s.reloading.Lock()
	defer s.reloading.Unlock()
	files, err := s.read()
	if err != nil {
		return false, err
	}
	if current := s.current.Load(); current != nil && slices.Equal(files, current.contents) {
		return false, nil
	}
	l, err := s.load(files)
	if err != nil {
		return false, err
	}
	s.install(l)
	return true, nil
}

func (s *Set) read() (files contents, err error) {
	names := []string{s.files.Cert, s.files.Key, s.files.CA}
	for _, p := range s.extra {
		names = append(names, p.Cert, p.Key)
	}
	files = make(contents, len(names))
	for i, name := range names {
		if name == "" {
			continue
		}
		b, err := os.ReadFile(name)
		if errors.Is(err, os.ErrPermission) {
			return nil, fmt.Errorf("%w; make the file readable by user ID %d", err, os.Geteuid())
		} else if err != nil {
			return nil, fmt.Errorf("%w; check the path of the PEM file", err)
		}
		files[i] = string(b)
	}
	return files, nil
}

func (s *Set) load(files contents) (*loaded, error) {
	l := &loaded{contents: files}
	var err error
	if l.cert, err = parsePair(Pair{s.files.Cert, s.files.Key}, files[0], files[1]); err != nil {
		return nil, err
	}
	for i, p := range s.extra {
		c, err := parsePair(p, files[3+2*i], files[4+2*i])
		if err != nil {
			return nil, err
		}
		l.extra = append(l.extra, c)
	}
	if s.files.CA != "" {
		l.ca = x509.NewCertPool()
		if !l.ca.AppendCertsFromPEM([]byte(files[2])) {
			return nil, fmt.Errorf("%s holds no certificate in PEM; use the CA's certificate file", s.files.CA)
		}
	}
	return l, nil
}

// parsePair parses a certificate and its key, and fails if the certificate has expired.
func parsePair(p Pair, cert, key string) (tls.Certificate, error) {
	c, err := tls.X509KeyPair([]byte(cert), []byte(key))
	if err != nil {
		return c, fmt.Errorf("certificate %s with key %s: %w; use a PEM certificate and its own unencrypted PEM key",
			p.Cert, p.Key, err)
	}
	if now := time.Now(); now.After(c.Leaf.NotAfter) {
		return c, fmt.Errorf("certificate %s has expired on %s (it is now %s); issue a new one",
			p.Cert, c.Leaf.NotAfter.Format(time.RFC3339), now.UTC().Format(time.RFC3339))
	}
	return c, nil
}

func (s *Set) install(l *loaded) {
	s.current.Store(l)
	s.logLoaded(s.files.Cert, l.cert.Leaf)
	for i, c := range l.extra {
		s.logLoaded(s.extra[i].Cert, c.Leaf)
	}
}

func (s *Set) logLoaded(file string, leaf *x509.Certificate) {
	s.log.Info("certificate", "file", file, "subject", leaf.Subject.String(), "names",
		leaf.DNSNames, "expires", leaf.NotAfter.Format(time.RFC3339))
	if time.Now().Before(leaf.NotBefore) {
		s.log.Warn("certificate is not valid yet; check this machine's clock", "file", file, "valid-from", leaf.NotBefore)
	}
	if remaining := time.Until(leaf.NotAfter); remaining < expiryWarning {
		s.log.Warn("certificate expires soon; replace the file, which is reloaded without a restart",
			"file", file, "left", remaining.Round(time.Minute))
	}
}

// VerifyNode checks the certificate in use as another node with the same CA file would: it must be valid for the
// node's name, both as a server and as a client.
func (s *Set) VerifyNode(node string) error {
	l := s.current.Load()
	opts := x509.VerifyOptions{DNSName: node, Roots: l.ca, Intermediates: x509.NewCertPool()}
	for _, der := range l.cert.Certificate[1:] {
		if c, err := x509.ParseCertificate(der); err == nil {
			opts.Intermediates.AddCert(c)
		}
	}
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		opts.KeyUsages = []x509.ExtKeyUsage{usage}
		if _, err := l.cert.Leaf.Verify(opts); err != nil {
			return err
		}
	}
	return nil
}

// Expires returns the earliest expiry among the certificates in use.
func (s *Set) Expires() time.Time {
	l := s.current.Load()
	first := l.cert.Leaf.NotAfter
	for _, c := range l.extra {
		if c.Leaf.NotAfter.Before(first) {
			first = c.Leaf.NotAfter
		}
	}
	return first
}

// Watch calls Reload at each interval until ctx is done. If the files cannot be loaded, for example because only one of
// them has been replaced so far, the previous certificates stay in use.
func (s *Set) Watch(ctx context.Context, interval time.Duration) {
	t := time.NewTicker(interval)
	defer t.Stop()
	var lastError string // the last error that was logged
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		}
		switch _, err := s.Reload(); {
		case err == nil:
			lastError = ""
		case err.Error() != lastError:
			lastError = err.Error()
			s.log.Error("cannot load the changed certificate; the previous one stays in use", "error", err)
		}
	}
}

// Server returns a configuration for accepting clients. If there is a CA, a client certificate is optional, but must be
// valid.
func (s *Set) Server() *tls.Config {
	return s.server(func(l *loaded) *tls.Config {
		c := &tls.Config{}
		if l.ca != nil {
			c.ClientCAs, c.ClientAuth = l.ca, tls.VerifyClientCertIfGiven
		}
		return c
	})
}

// server returns a configuration that calls build for each connection, so that it uses the latest certificates.
// crypto/tls picks the first certificate that matches the requested name, or else the first.
func (s *Set) server(build func(*loaded) *tls.Config) *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS12, GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		l := s.current.Load()
		c := build(l)
		c.MinVersion, c.Certificates = tls.VersionTLS12, append([]tls.Certificate{l.cert}, l.extra...)
		return c, nil
	}}
}

// NodeServer returns a configuration for the ports between nodes. The peer must present the certificate of one of the
// named nodes. A name that ends with * matches by prefix.
func (s *Set) NodeServer(nodes []string) *tls.Config {
	return s.server(func(l *loaded) *tls.Config {
		return &tls.Config{ClientCAs: l.ca, ClientAuth: tls.RequireAndVerifyClientCert,
			VerifyConnection: func(state tls.ConnectionState) error {
				for _, node := range nodes {
					if matchesNode(state.PeerCertificates[0], node) {
						return nil
					}
				}
				return fmt.Errorf("the certificate of %q belongs to none of the nodes %v", state.PeerCertificates[0].Subject, nodes)
			}}
	})
}

func matchesNode(c *x509.Certificate, node string) bool {
	if prefix, ok := strings.CutSuffix(node, "*"); ok {
		return slices.ContainsFunc(c.DNSNames, func(name string) bool { return strings.HasPrefix(name, prefix) })
	}
	return c.VerifyHostname(node) == nil
}

// NodeClient returns a configuration for dialing a node. It verifies the node's name, not its address.
func (s *Set) NodeClient(node string) *tls.Config {
	l := s.current.Load()
	return &tls.Config{MinVersion: tls.VersionTLS12, Certificates: []tls.Certificate{l.cert}, RootCAs: l.ca, ServerName: node}
}

// User returns the user name in a client's certificate.
func User(c *x509.Certificate) (string, error) {
	if c.Subject.CommonName == "" {
		return "", errors.New("the certificate has no common name to use as the user name")
	}
	if strings.HasPrefix(c.Subject.CommonName, "$") {
		return "", fmt.Errorf("the certificate's common name %q is not a valid user name: it begins with $", c.Subject.CommonName)
	}
	return c.Subject.CommonName, nil
}
