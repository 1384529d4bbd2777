package certs

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/common/textfile"
)

// Files names PEM files. Cert holds the certificate and its intermediates. CA holds the roots that the peer's
// certificate must chain to. If CA is empty, a client uses the system's roots, and a server does not request a client
// certificate.
type Files struct{ Cert, Key, CA string }

// Pair names the PEM files of an additional certificate, which is selected by the server name that a client requests
// (SNI).
type Pair struct{ Cert, Key string }

// Set holds the certificates most recently loaded from Files. New connections use the latest certificates; existing connections
// are not affected. A Set is safe for concurrent use.
type Set struct {
	pairs   []Pair // the main certificate first
	ca      string
	node    string // set by LoadNode
	current atomic.Pointer[loaded]

	reloading sync.Mutex // keeps a slow reload from overwriting the result of a later reload
}

type loaded struct {
	certs    []tls.Certificate     // in the order of Set.pairs
	chains   [][]*x509.Certificate // each of certs with its issuers; see chainOf
	ca       *x509.CertPool        // nil if Files.CA is empty
	nodeErr  error                 // why other nodes would refuse the certificate, as of load time
	contents []string              // contents holds the text of the files, to detect changes. Modification times are too coarse for that.
}

// Load reads the main certificate and any extra ones. A server presents an extra certificate only if the requested server name
// matches it and not the main certificate. Errors name the file.
func Load(files Files, extra ...Pair) (*Set, error) {
	s := &Set{pairs: append([]Pair{{files.Cert, files.Key}}, extra...), ca: files.CA}
	if _, err := s.Reload(); err != nil {
		return nil, err
	}
	return s, nil
}

// LoadNode is like Load, for the certificate that the named node presents to other nodes. It also checks whether other nodes
// would accept the certificate, and NodeError returns the result.
func LoadNode(files Files, node string) (*Set, error) {
	s := &Set{pairs: []Pair{{files.Cert, files.Key}}, ca: files.CA, node: node}
	if _, err := s.Reload(); err != nil {
		return nil, err
	}
	return s, nil
}

// Reload reads the files and, if their contents have changed, uses the new certificates for new connections. After an error, the
// previous certificates stay in use.
func (s *Set) Reload() (changed bool, err error) {
	s.reloading.Lock()
	defer s.reloading.Unlock()
	files, err := s.read()
	if err != nil {
		return false, err
	}
	current := s.current.Load()
	if current != nil && slices.Equal(files, current.contents) {
		return false, nil
	}
	l, err := s.load(files)
	if err != nil {
		return false, err
	}
	if s.node != "" {
		if err := l.verifyNode(s.node); err != nil {
			l.nodeErr = fmt.Errorf("other nodes are likely to refuse %s: %w; it must name the node %q and be signed by a CA in %s",
				s.pairs[0].Cert, err, s.node, s.ca)
		}
	}
	if l.nodeErr != nil && current != nil && current.nodeErr == nil {
		return false, l.nodeErr
	}
	s.current.Store(l)
	return true, nil
}

// read returns the contents of each certificate and its key, and then of the CA file.
func (s *Set) read() ([]string, error) {
	var names []string
	for _, p := range s.pairs {
		names = append(names, p.Cert, p.Key)
	}
	names = append(names, s.ca)
	files := make([]string, len(names))
	for i, name := range names {
		if name == "" {
			continue
		}
		b, err := readFile(name)
		if err != nil {
			return nil, err
		}
		files[i] = string(b)
	}
	return files, nil
}

// readFile reads a PEM file or a CRL, which can be large, and adds a remedy to an error.
func readFile(name string) ([]byte, error) {
	b, err := textfile.ReadUpTo(name, 256<<20)
	if errors.Is(err, os.ErrPermission) {
		return nil, fmt.Errorf("%w; make the file readable by user ID %d", err, os.Geteuid())
	} else if err != nil {
		return nil, fmt.Errorf("%w; check the path of the PEM file", err)
	}
	return b, nil
}

func (l *loaded) caFile() []byte { return []byte(l.contents[len(l.contents)-1]) }

func (s *Set) load(files []string) (*loaded, error) {
	l := &loaded{contents: files}
	for i, p := range s.pairs {
		c, err := parsePair(p, files[2*i], files[2*i+1])
		if err != nil {
			return nil, err
		}
		l.certs = append(l.certs, c)
		l.chains = append(l.chains, chainOf(c.Leaf, files[2*i], string(l.caFile())))
	}
	if s.ca != "" {
		l.ca = x509.NewCertPool()
		if !l.ca.AppendCertsFromPEM(l.caFile()) {
			return nil, fmt.Errorf("%s holds no certificate in PEM; use the CA's certificate file", s.ca)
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
	if time.Now().After(c.Leaf.NotAfter) {
		return c, fmt.Errorf("certificate %s has expired on %s; renew it, or correct this machine's clock",
			p.Cert, c.Leaf.NotAfter.Format(time.RFC3339))
	}
	return c, nil
}

// NodeError returns why other nodes are likely to refuse the certificate in use, or nil. LoadNode does not fail for that reason,
// because the other nodes may trust a CA that this node does not. But Reload never replaces a certificate that passes the check
// with one that fails it.
func (s *Set) NodeError() error { return s.current.Load().nodeErr }

// verifyNode checks the main certificate as another node with the same CA file would. The certificate must be valid for the
// node's name, both as a server and as a client.
func (l *loaded) verifyNode(node string) error {
	if leaf := l.certs[0].Leaf; !matchesNode(leaf, node) {
		return fmt.Errorf("its names are %q", strings.Join(leaf.DNSNames, ", "))
	}
	opts := x509.VerifyOptions{Roots: l.ca, Intermediates: l.intermediates()}
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		opts.KeyUsages = []x509.ExtKeyUsage{usage}
		_, err := l.certs[0].Leaf.Verify(opts)
		if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
			// Replace err, because its text includes the current time. Group logs each distinct error text once, and would log
			// err again at every poll.
			return fmt.Errorf("%q is valid only from %s to %s", invalid.Cert.Subject,
				invalid.Cert.NotBefore.Format(time.RFC3339), invalid.Cert.NotAfter.Format(time.RFC3339))
		} else if err != nil {
			return err
		}
	}
	return nil
}

// Server returns a configuration for accepting clients. If there is a CA, a client certificate is optional, but must be
// valid.
func (s *Set) Server() *tls.Config { return s.clientServer(tls.VerifyClientCertIfGiven) }

// MutualServer is like Server, but the handshake fails without a client certificate. The Set must have a CA.
func (s *Set) MutualServer() *tls.Config { return s.clientServer(tls.RequireAndVerifyClientCert) }

func (s *Set) clientServer(clientAuth tls.ClientAuthType) *tls.Config {
	return s.server(func(l *loaded) *tls.Config {
		c := &tls.Config{}
		if l.ca != nil {
			c.ClientCAs = l.ca
			c.ClientAuth = clientAuth
		}
		return c
	})
}

// server returns a configuration that calls build for each connection, so that the connection uses the latest certificates.
// crypto/tls picks the first certificate that matches the requested name, or else the main certificate.
func (s *Set) server(build func(*loaded) *tls.Config) *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS12, GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		l := s.current.Load()
		c := build(l)
		c.MinVersion = tls.VersionTLS12
		c.Certificates = l.certs
		return c, nil
	}}
}

// NodeServer returns a configuration for the ports between nodes. At each handshake, the callback lists the nodes that may
// connect, and the peer's certificate must name one of them. A name that ends with * matches by prefix.
//
// The certificate must also be valid for servers, although the peer is a client here. Otherwise a user's certificate that has a
// DNS name could pass as a node's.
func (s *Set) NodeServer(names func() []string) *tls.Config {
	return s.server(func(l *loaded) *tls.Config {
		return &tls.Config{ClientCAs: l.ca, ClientAuth: tls.RequireAndVerifyClientCert,
			VerifyConnection: func(state tls.ConnectionState) error {
				if err := l.verifyServerUsage(state.VerifiedChains); err != nil {
					return fmt.Errorf("the certificate of %q is not a node's: %w; issue one that is valid for both servers and clients",
						state.PeerCertificates[0].Subject, err)
				}
				nodes := names()
				if slices.ContainsFunc(nodes, func(node string) bool { return matchesNode(state.PeerCertificates[0], node) }) {
					return nil
				}
				return fmt.Errorf("the certificate of %q belongs to none of the nodes %s",
					state.PeerCertificates[0].Subject, strings.Join(nodes, ", "))
			}}
	})
}

// verifyServerUsage returns an error unless a CA of the set has signed a peer's certificate for use by a server. chains is the
// peer's tls.ConnectionState.VerifiedChains. A certificate without any extended key usage is valid for every use that its
// issuers allow (RFC 5280, section 4.2.1.12).
func (l *loaded) verifyServerUsage(chains [][]*x509.Certificate) error {
	intermediates := l.intermediates()
	for _, chain := range chains {
		for _, issuer := range chain[1:] {
			intermediates.AddCert(issuer)
		}
	}
	usages := []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
	_, err := chains[0][0].Verify(x509.VerifyOptions{Roots: l.ca, Intermediates: intermediates, KeyUsages: usages})
	return err
}

// intermediates returns the intermediate CAs that follow the main certificate in its file.
func (l *loaded) intermediates() *x509.CertPool {
	pool := x509.NewCertPool()
	for _, der := range l.certs[0].Certificate[1:] {
		if c, err := x509.ParseCertificate(der); err == nil {
			pool.AddCert(c)
		}
	}
	return pool
}

func matchesNode(c *x509.Certificate, node string) bool {
	if prefix, ok := strings.CutSuffix(node, "*"); ok {
		return slices.ContainsFunc(c.DNSNames, func(name string) bool { return strings.HasPrefix(name, prefix) })
	}
	return slices.Contains(c.DNSNames, node) // unlike host names, node names are case-sensitive
}

// NodeClient returns a configuration for dialing a node. It verifies the node's name, not its address.
func (s *Set) NodeClient(node string) *tls.Config {
	l := s.current.Load()
	return &tls.Config{MinVersion: tls.VersionTLS12, Certificates: l.certs[:1], RootCAs: l.ca, ServerName: node,
		VerifyConnection: func(state tls.ConnectionState) error {
			if c := state.PeerCertificates[0]; !slices.Contains(c.DNSNames, node) {
				return fmt.Errorf("the certificate is valid for %q, not %q", strings.Join(c.DNSNames, ", "), node)
			}
			return nil
		}}
}

// IsNode reports whether a client could join the cluster as a node with its certificate. That requires a certificate that has a
// DNS name, and that a CA of the Set has signed for use by a server. chains is the client's tls.ConnectionState.VerifiedChains.
func (s *Set) IsNode(chains [][]*x509.Certificate) bool {
	return len(chains[0][0].DNSNames) > 0 && s.current.Load().verifyServerUsage(chains) == nil
}

// LooksLikeNode is like IsNode for a caller that does not know the issuers. It examines only the names and usages in c.
func LooksLikeNode(c *x509.Certificate) bool {
	noUsages := len(c.ExtKeyUsage) == 0 && len(c.UnknownExtKeyUsage) == 0
	unrestricted := noUsages || slices.Contains(c.ExtKeyUsage, x509.ExtKeyUsageAny)
	validForServers := unrestricted || slices.Contains(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
	return len(c.DNSNames) > 0 && validForServers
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
