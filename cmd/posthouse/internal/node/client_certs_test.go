package node

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/coder/websocket"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// certNode is a node that requires a login and has a CRL. Its users alice and bob have a certificate and a password.
// The certificate of eve names no user.
type certNode struct {
	*testNode
	ctx       context.Context
	dir       string
	api       *admin.Client
	crlNumber int64
}

const certNodePassword = "open sesame"

func startCertNode(t *testing.T, args ...string) *certNode {
	t.Helper()
	n := newCertNode(t)
	n.start(args...)
	return n
}

// newCertNode writes the files of a certNode.
func newCertNode(t *testing.T) *certNode {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	t.Cleanup(cancel)
	n := &certNode{testNode: &testNode{t: t}, ctx: ctx, dir: t.TempDir()}
	n.check(certs.InitCA(n.dir, "test", time.Hour))
	n.check(certs.Issue(n.dir, certs.Request{Node: "a", Hosts: []string{"127.0.0.1"}, Validity: time.Hour}))
	for _, user := range []string{"alice", "bob", "eve"} {
		n.check(certs.Issue(n.dir, certs.Request{User: user, Validity: time.Hour}))
	}
	n.check(nil, os.WriteFile(n.file("password"), []byte(certNodePassword), 0o600))
	n.writeCRL(time.Now().Add(time.Hour))
	return n
}

func (n *certNode) start(args ...string) {
	n.t.Helper()
	n.testNode = startUnready(n.t, append(args, "--auth.admin-password-file", n.file("password"), "--amqp.drain", "0s",
		"--amqp.tls.listen", "127.0.0.1:0", "--amqp.tls.cert", n.file("a.crt"), "--amqp.tls.key", n.file("a.key"),
		"--amqp.tls.client-ca", n.file("ca.crt"), "--amqp.tls.client-crl", n.file("ca.crl"))...)
	n.api = n.client()
	n.api.User = "admin"
	n.api.Password = certNodePassword
	waitFor(n.t, "the administrator exists", func() bool { return n.guard.UserID("admin") != "" })
	for _, user := range []string{"alice", "bob"} {
		n.check(n.api.CreateUser(n.ctx, admin.CreateUserRequest{Name: user, Password: certNodePassword}))
	}
}

func (n *certNode) check(_ any, err error) {
	n.t.Helper()
	if err != nil {
		n.t.Fatal(err)
	}
}

func (n *certNode) file(name string) string { return filepath.Join(n.dir, name) }

func (n *certNode) pair(name string) tls.Certificate {
	n.t.Helper()
	pair, err := tls.LoadX509KeyPair(n.file(name+".crt"), n.file(name+".key"))
	n.check(nil, err)
	return pair
}

// writeCRL replaces the CRL with a newer one.
func (n *certNode) writeCRL(expires time.Time, revoked ...string) {
	n.t.Helper()
	n.crlNumber++
	list := &x509.RevocationList{Number: big.NewInt(n.crlNumber), ThisUpdate: expires.Add(-time.Hour), NextUpdate: expires}
	for _, name := range revoked {
		entry := x509.RevocationListEntry{SerialNumber: n.pair(name).Leaf.SerialNumber, RevocationTime: list.ThisUpdate}
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries, entry)
	}
	ca := n.pair(certs.CAName)
	der, err := x509.CreateRevocationList(rand.Reader, list, ca.Leaf, ca.PrivateKey.(crypto.Signer))
	n.check(nil, err)
	n.check(nil, os.WriteFile(n.file("ca.crl"), der, 0o600))
}

// as returns the TLS settings of a client with the named certificate, or with none if name is empty.
func (n *certNode) as(name string) *tls.Config {
	c := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "a", ClientSessionCache: tls.NewLRUClientSessionCache(1)}
	c.RootCAs.AddCert(n.pair(certs.CAName).Leaf)
	if name != "" {
		c.Certificates = []tls.Certificate{n.pair(name)}
	}
	return c
}

func (n *certNode) logIn(config *tls.Config, sasl goamqp.SASLType) (*goamqp.Conn, error) {
	conn, err := goamqp.Dial(n.ctx, "amqps://"+n.tlsListener.Addr().String(), &goamqp.ConnOptions{TLSConfig: config, SASLType: sasl})
	if err == nil {
		n.t.Cleanup(func() { conn.Close() })
	}
	return conn, err
}

// connected logs in, and returns when the node lists the connection.
func (n *certNode) connected(config *tls.Config, sasl goamqp.SASLType) *goamqp.Conn {
	n.t.Helper()
	conn, err := n.logIn(config, sasl)
	n.check(nil, err)
	n.check(conn.NewSession(n.ctx, nil))
	return conn
}

func (n *certNode) wantRefused(config *tls.Config, sasl goamqp.SASLType) {
	n.t.Helper()
	if _, err := n.logIn(config, sasl); err == nil {
		n.t.Error("the client got in")
	}
}

func (n *certNode) wantRevoked(conn *goamqp.Conn) {
	n.t.Helper()
	select {
	case <-conn.Done():
	case <-n.ctx.Done():
		n.t.Fatal("the connection is still open")
	}
	closed, ok := errors.AsType[*goamqp.ConnError](conn.Err())
	if !ok || closed.RemoteErr == nil || !strings.Contains(closed.RemoteErr.Description, "revoked") {
		n.t.Errorf("got %v, want a revocation", conn.Err())
	}
}

func passwordOf(user string) goamqp.SASLType { return goamqp.SASLTypePlain(user, certNodePassword) }

func TestG13CertificateWithAnonymousIsItsUser(t *testing.T) {
	t.Parallel()
	n := startCertNode(t)
	n.connected(n.as("alice"), goamqp.SASLTypeAnonymous())
	n.connected(n.as("alice"), passwordOf("bob"))
	for user, mechanism := range map[string]string{"alice": "ANONYMOUS", "bob": "PLAIN"} {
		page, err := n.api.Connections(n.ctx, admin.ListConnectionsRequest{User: user})
		if err != nil || len(page.Connections) != 1 || page.Connections[0].SASL != mechanism {
			t.Errorf("%s: got %+v and %v, want one connection with %s", user, page, err, mechanism)
		}
	}
	n.wantRefused(n.as("eve"), goamqp.SASLTypeAnonymous())
	n.wantRefused(n.as(""), goamqp.SASLTypeAnonymous())
}

func TestG13CRLDisconnectsAndRefusesItsClients(t *testing.T) {
	t.Parallel()
	n := startCertNode(t)
	alice := n.as("alice")
	resumed := false
	alice.VerifyConnection = func(state tls.ConnectionState) error {
		resumed = state.DidResume
		return nil
	}
	mechanisms := []goamqp.SASLType{goamqp.SASLTypeExternal(""), goamqp.SASLTypeAnonymous(), passwordOf("alice")}
	var open []*goamqp.Conn
	for _, sasl := range mechanisms {
		open = append(open, n.connected(alice, sasl))
	}
	bob := n.connected(n.as("bob"), goamqp.SASLTypeExternal(""))

	n.writeCRL(time.Now().Add(time.Hour), "alice")
	n.ReloadCertificates()
	for i, sasl := range mechanisms {
		n.wantRevoked(open[i])
		n.wantRefused(n.as("alice"), sasl)
		n.wantRefused(alice, sasl)
		if !resumed {
			t.Error("the client did not resume its TLS session")
		}
	}
	n.check(bob.NewSession(n.ctx, nil))
}

func TestG18ExpiredCRLIsReportedAndStillApplies(t *testing.T) {
	t.Parallel()
	n := startCertNode(t)
	isReported := func() bool {
		return slices.ContainsFunc(n.certConditions(), func(c admin.Condition) bool { return c.Kind == admin.CRLStale })
	}
	n.writeCRL(time.Now().Add(-time.Minute), "alice")
	n.ReloadCertificates()
	if !isReported() {
		t.Errorf("got the conditions %v", n.certConditions())
	}
	n.wantRefused(n.as("alice"), goamqp.SASLTypeExternal(""))
	n.connected(n.as("bob"), goamqp.SASLTypeExternal(""))

	n.writeCRL(time.Now().Add(time.Hour), "alice")
	n.ReloadCertificates()
	if isReported() {
		t.Errorf("got the conditions %v", n.certConditions())
	}
}

func TestG18RefusedCRLIsReportedUntilItIsReplaced(t *testing.T) {
	t.Parallel()
	n := startCertNode(t)
	isReported := func() bool {
		return slices.ContainsFunc(n.certConditions(), func(c admin.Condition) bool { return strings.Contains(c.Message, "refused its CRL") })
	}
	if err := os.WriteFile(n.cfg.AMQP.TLS.CRL, []byte("<html>not found</html>"), 0o600); err != nil {
		t.Fatal(err)
	}
	n.ReloadCertificates()
	if !isReported() {
		t.Errorf("got the conditions %v", n.certConditions())
	}

	n.writeCRL(time.Now().Add(time.Hour), "alice")
	n.ReloadCertificates()
	if isReported() {
		t.Errorf("got the conditions %v", n.certConditions())
	}
}

func TestG18RevocationReachesACertificateWithAPassword(t *testing.T) {
	t.Parallel()
	n := startCertNode(t)
	conn := n.connected(n.as("alice"), passwordOf("alice"))
	serial := auth.Serial(n.pair("alice").Leaf)
	for _, ended := range []loss.Login{{Credential: auth.CertificateCredential(serial)}, {User: "alice"}} {
		if preview, err := loss.OfLogins(n.ctx, n.api, ended); err != nil || len(preview) != 1 {
			t.Errorf("%+v: got the preview %q and %v, want one connection", ended, preview, err)
		}
	}
	n.check(n.api.RevokeCertificate(n.ctx, admin.RevokedCertificate{Serial: serial}))
	n.wantRevoked(conn)
	n.wantRefused(n.as("alice"), passwordOf("alice"))
}

// tryListeners logs in at each AMQP listener, with TLS where it has that. It returns the names of those that admit the
// client.
func (n *certNode) tryListeners(holder string, sasl goamqp.SASLType) (admitted []string) {
	dialWebSocket := func(url string) (net.Conn, error) {
		transport := &http.Transport{TLSClientConfig: n.as(holder), DisableKeepAlives: true}
		options := &websocket.DialOptions{Subprotocols: []string{"amqp"}, HTTPClient: &http.Client{Transport: transport}}
		ws, _, err := websocket.Dial(n.ctx, url, options)
		if err != nil {
			return nil, err
		}
		return websocket.NetConn(n.ctx, ws, websocket.MessageBinary), nil
	}
	startTLS := func() (net.Conn, error) {
		socket, err := net.Dial("tcp", n.AMQPAddress())
		n.check(nil, err)
		header := amqp.HeaderTLS.Append(nil)
		n.check(socket.Write(header))
		n.check(io.ReadFull(socket, header))
		return tls.Client(socket, n.as(holder)), nil
	}
	for name, dial := range map[string]func() (net.Conn, error){
		"plain":      func() (net.Conn, error) { return net.Dial("tcp", n.AMQPAddress()) },
		"tls-header": startTLS,
		"amqps":      func() (net.Conn, error) { return tls.Dial("tcp", n.tlsListener.Addr().String(), n.as(holder)) },
		"wss":        func() (net.Conn, error) { return dialWebSocket("wss://" + n.webListener.Addr().String()) },
		"admin":      func() (net.Conn, error) { return dialWebSocket("ws://" + n.AdminAddress() + admin.PathAMQP) },
	} {
		socket, err := dial()
		if err != nil {
			continue
		}
		if conn, err := goamqp.NewConn(n.ctx, socket, &goamqp.ConnOptions{SASLType: sasl}); err == nil {
			admitted = append(admitted, name)
			conn.Close()
		}
		socket.Close()
	}
	slices.Sort(admitted)
	return admitted
}

func TestG13RequiredCredentialsApplyToEveryListener(t *testing.T) {
	t.Parallel()
	const all, mutual, none = "admin amqps plain tls-header wss", "amqps tls-header wss", ""
	for require, want := range map[string]struct{ password, certificate, both, mixed string }{
		"none":                     {password: all, certificate: mutual, both: all, mixed: all},
		"certificate":              {password: none, certificate: mutual, both: mutual, mixed: none},
		"certificate-and-password": {password: none, certificate: none, both: mutual, mixed: none},
	} {
		t.Run(require, func(t *testing.T) {
			t.Parallel()
			n := startCertNode(t, "--amqp.tls.require", require, "--amqp.websocket.listen", "127.0.0.1:0", "--amqp.plain-without-tls=true")
			try := func(client, holder string, sasl goamqp.SASLType, want string) {
				if got := strings.Join(n.tryListeners(holder, sasl), " "); got != want {
					t.Errorf("%s: admitted at %q, want %q", client, got, want)
				}
			}
			try("a password", "", passwordOf("alice"), want.password)
			try("a certificate with EXTERNAL", "alice", goamqp.SASLTypeExternal(""), want.certificate)
			try("a certificate with ANONYMOUS", "alice", goamqp.SASLTypeAnonymous(), want.certificate)
			try("both", "alice", passwordOf("alice"), want.both)
			try("the password of another user", "alice", passwordOf("bob"), want.mixed)
			n.wantRefused(n.as("alice"), goamqp.SASLTypePlain("alice", "wrong"))
			if _, err := n.logIn(n.as(""), passwordOf("alice")); err != nil && !strings.Contains(err.Error(), "tls:") {
				t.Errorf("got %v, want the TLS handshake to fail", err)
			}
		})
	}
}
