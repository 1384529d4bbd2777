package endpoint

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"math/big"
	"net"
	"testing"
	"testing/synctest"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
)

// selfSigned returns a self-signed certificate.
func selfSigned(t *testing.T, name string) tls.Certificate {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	c := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name},
		DNSNames: []string{name}, NotAfter: time.Now().Add(time.Hour), IsCA: true, BasicConstraintsValid: true}
	der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}
}

// pool returns a pool that trusts the given certificates.
func pool(certificates ...tls.Certificate) *x509.CertPool {
	p := x509.NewCertPool()
	for _, c := range certificates {
		p.AddCert(c.Leaf)
	}
	return p
}

// scramUsers returns a SCRAM lookup function whose only user is alice.
func scramUsers(t *testing.T) func(mechanism, user string) ([]SCRAMKeys, error) {
	return func(mechanism, user string) ([]SCRAMKeys, error) {
		if user != "alice" {
			return nil, errors.New("no such user")
		}
		k, err := DeriveSCRAMKeys(mechanism, user, "secret", []byte("salt of alice"), 4096)
		if err != nil {
			t.Error(err)
		}
		return []SCRAMKeys{k}, err
	}
}

// TestTLSHandshakeCanBePipelinedAfterTheHeader uses a client that pipelines its TLS handshake behind the AMQP TLS header.
func TestTLSHandshakeCanBePipelinedAfterTheHeader(t *testing.T) {
	ours := selfSigned(t, "server")
	cfg := testConfig()
	cfg.TLS = &tls.Config{Certificates: []tls.Certificate{ours}}
	b := newBroker()
	address := serve(t, cfg, func() Handler { return b })
	raw, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := raw.Write(amqp.HeaderTLS.Append(nil)); err != nil {
		t.Fatal(err)
	}
	c := tls.Client(&skipHeader{Conn: raw, left: amqp.ProtocolHeaderSize}, &tls.Config{RootCAs: pool(ours), ServerName: "server"})
	conn, err := goamqp.NewConn(testContext(t), c, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	s, err := conn.NewSession(testContext(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	sendsAndReceives(t, s, false, false)
}

// skipHeader discards the server's protocol header.
type skipHeader struct {
	net.Conn
	left int
}

func (s *skipHeader) Read(b []byte) (int, error) {
	for s.left > 0 {
		n, err := s.Conn.Read(make([]byte, s.left))
		s.left -= n
		if err != nil {
			return 0, err
		}
	}
	return s.Conn.Read(b)
}

// TestClientLogsInToServerByTheStrongestAllowedMechanism authenticates this package's client against its server.
func TestClientLogsInToServerByTheStrongestAllowedMechanism(t *testing.T) {
	ours, known := selfSigned(t, "server"), selfSigned(t, "bob")
	external := func(chains [][]*x509.Certificate) (string, error) { return chains[0][0].Subject.CommonName, nil }
	for name, x := range map[string]struct {
		auth      Authentication
		tls       bool
		cert      *tls.Certificate
		sasl      Credentials
		mechanism string
		identity  string // "" if authentication must fail
	}{
		"strongest mechanism": {Authentication{SCRAM: scramUsers(t), Check: check}, false,
			nil, Credentials{User: "alice", Password: "secret"}, "SCRAM-SHA-512", "alice"},
		"the wrong password": {Authentication{SCRAM: scramUsers(t)}, false, nil,
			Credentials{User: "alice", Password: "guess"}, "", ""},
		"no such user": {Authentication{SCRAM: scramUsers(t)}, false, nil,
			Credentials{User: "eve", Password: "secret"}, "", ""},
		"plain inside TLS": {Authentication{Check: check, PlainNeedsTLS: true}, true,
			nil, Credentials{User: "alice", Password: "secret"}, "PLAIN", "alice"},
		"plain outside of TLS": {Authentication{Check: check, PlainNeedsTLS: true}, false,
			nil, Credentials{User: "alice", Password: "secret"}, "", ""},
		"plain where it is allowed": {Authentication{Check: check}, false, nil, Credentials{User: "alice", Password: "secret"},
			"PLAIN", "alice"},
		"anonymous with certificate": {Authentication{Anonymous: true, External: external}, true, &known, Credentials{},
			"ANONYMOUS", "bob"},
		"anonymous with certificate, where a login is required": {Authentication{Check: check, External: external}, true,
			&known, Credentials{}, "ANONYMOUS", "bob"},
		"anonymous without certificate": {Authentication{Check: check, External: external}, true, nil, Credentials{}, "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			opened := make(chan *Conn, 1)
			cfg := testConfig()
			cfg.Authenticate = &x.auth
			near, far := net.Conn(nil), net.Conn(nil)
			near, far = tcpPair(t)
			if x.tls {
				near = tls.Server(near,
					&tls.Config{Certificates: []tls.Certificate{ours}, ClientCAs: pool(known), ClientAuth: tls.VerifyClientCertIfGiven})
				c := &tls.Config{RootCAs: pool(ours), ServerName: "server"}
				if x.cert != nil {
					c.Certificates = []tls.Certificate{*x.cert}
				}
				far = tls.Client(far, c)
			}
			go Accept(near, cfg, &openNotifier{opened: opened}).Run(testContext(t))
			dialing := testConfig()
			dialing.SASL = &x.sasl
			err := Client(far, dialing, closeOnOpen{}).Run(testContext(t))
			if (err == nil) != (x.identity != "") {
				t.Fatalf("client Run returned %v", err)
			}
			if x.identity == "" {
				return
			}
			if c := <-opened; c.Identity() != x.identity || c.Mechanism() != x.mechanism {
				t.Errorf("authenticated as %q by %s, want %q by %s", c.Identity(), c.Mechanism(), x.identity, x.mechanism)
			}
		})
	}
}

// TestExternalAcceptsOnlyATrustedUserAsItself checks which certificates and authorization identities EXTERNAL accepts.
func TestExternalAcceptsOnlyATrustedUserAsItself(t *testing.T) {
	ours, known, unknown := selfSigned(t, "server"), selfSigned(t, "bob"), selfSigned(t, "eve")
	cfg := testConfig()
	cfg.Authenticate = &Authentication{External: func(chains [][]*x509.Certificate) (string, error) {
		c := chains[0][0]
		if c.Subject.CommonName == "server" {
			return "", errors.New("not a user")
		}
		return c.Subject.CommonName, nil
	}}
	for name, x := range map[string]struct {
		cert *tls.Certificate
		as   string
		ok   bool
	}{
		"itself":                         {&known, "", true},
		"own name as authzid":            {&known, "bob", true},
		"another name as authzid":        {&known, "alice", false},
		"no certificate":                 {nil, "", false},
		"untrusted certificate":          {&unknown, "", false},
		"certificate of an unknown user": {&ours, "", false},
	} {
		t.Run(name, func(t *testing.T) {
			near, far := tcpPair(t)
			opened := make(chan *Conn, 1)
			server := tls.Server(near, &tls.Config{Certificates: []tls.Certificate{ours},
				ClientCAs: pool(known, ours), ClientAuth: tls.VerifyClientCertIfGiven})
			go Accept(server, cfg, &openNotifier{opened: opened}).Run(testContext(t))
			c := &tls.Config{RootCAs: pool(ours), ServerName: "server"}
			if x.cert != nil {
				c.Certificates = []tls.Certificate{*x.cert}
			}
			conn, err := goamqp.NewConn(testContext(t), tls.Client(far, c), &goamqp.ConnOptions{SASLType: goamqp.SASLTypeExternal(x.as)})
			if (err == nil) != x.ok {
				t.Fatalf("got %v", err)
			}
			if err != nil {
				return
			}
			if c := <-opened; c.Identity() != "bob" || c.Mechanism() != "EXTERNAL" {
				t.Errorf("authenticated as %q by %s, want bob by EXTERNAL", c.Identity(), c.Mechanism())
			}
			_ = conn.Close()
		})
	}
}

// Closing a TLS connection in the usual way writes an alert, which blocks if the peer has stopped reading. A net.Pipe has no
// buffer, so it behaves like a socket whose buffers are full.
func TestAbortDoesNotWaitForASilentTLSPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ours := selfSigned(t, "server")
		near, far := net.Pipe()
		defer far.Close()
		server := tls.Server(near, &tls.Config{Certificates: []tls.Certificate{ours}, SessionTicketsDisabled: true})
		c := Accept(server, testConfig(), BaseHandler{})
		ended := make(chan error, 1)
		go func() { ended <- c.Run(t.Context()) }()
		if err := tls.Client(far, &tls.Config{RootCAs: pool(ours), ServerName: "server"}).Handshake(); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()

		start := time.Now()
		c.Abort()
		<-ended
		if took := time.Since(start); took > 0 {
			t.Errorf("the connection ended %v after Abort was called, want no delay", took)
		}
	})
}

// openNotifier sends each opened connection on a channel.
type openNotifier struct {
	BaseHandler
	opened chan *Conn
}

func (l *openNotifier) Opened(c *Conn, _ *amqp.Open) { l.opened <- c }

// closeOnOpen closes the connection as soon as it is open.
type closeOnOpen struct{ BaseHandler }

func (closeOnOpen) Opened(c *Conn, _ *amqp.Open) { c.Close(nil) }
