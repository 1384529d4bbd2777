package node

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// trustCompanyCA adds a root to the node's CA file, and returns it. Unlike the root of `cert init`, it can have intermediate CAs.
func (n *certNode) trustCompanyCA() tls.Certificate {
	companyCA := n.sign(nil, caTemplate("company"))
	trusted, err := os.ReadFile(n.file("ca.crt"))
	n.check(nil, err)
	trusted = append(trusted, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: companyCA.Leaf.Raw})...)
	n.check(nil, os.WriteFile(n.file("ca.crt"), trusted, 0o600))
	return companyCA
}

// clusterTLS returns the flags with which the node trusts the same CAs for other nodes as for users.
func (n *certNode) clusterTLS() []string {
	return []string{"--node", "a",
		"--cluster.tls.cert", n.file("a.crt"), "--cluster.tls.key", n.file("a.key"), "--cluster.tls.ca", n.file("ca.crt")}
}

func caTemplate(name string, usages ...x509.ExtKeyUsage) *x509.Certificate {
	return &x509.Certificate{Subject: pkix.Name{CommonName: name}, ExtKeyUsage: usages,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}
}

// usageCase is a certificate, and whether it must be accepted as a node's and as a user's.
type usageCase struct {
	name   string
	pair   tls.Certificate
	isNode bool
	isUser bool
}

// usageCases returns certificates that differ in their DNS names, extended key usages and issuers. The new ones have
// the common name of the user alice.
func usageCases(n *certNode, root tls.Certificate) []usageCase {
	const client, server = x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth
	named := func(issuer tls.Certificate, usages ...x509.ExtKeyUsage) tls.Certificate {
		return n.sign(&issuer, &x509.Certificate{Subject: pkix.Name{CommonName: "alice"}, DNSNames: []string{"alice"},
			KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: usages})
	}
	unnamed := func(usages ...x509.ExtKeyUsage) tls.Certificate {
		return n.sign(&root, &x509.Certificate{Subject: pkix.Name{CommonName: "alice"}, ExtKeyUsage: usages})
	}
	unrestrictedCA := n.sign(&root, caTemplate("unrestricted"))
	clientCA := n.sign(&root, caTemplate("for clients", client))
	return []usageCase{
		{name: "cert issue --node", pair: n.pair("a"), isNode: true},
		{name: "cert issue --user", pair: n.pair("alice"), isUser: true},
		{name: "both usages, as in the Helm chart", pair: named(root, server, client), isNode: true},
		{name: "no extended key usage", pair: named(root), isNode: true},
		{name: "any usage", pair: named(root, x509.ExtKeyUsageAny), isNode: true},
		{name: "client only", pair: named(root, client), isUser: true},
		{name: "client and email", pair: named(root, client, x509.ExtKeyUsageEmailProtection), isUser: true},
		{name: "server only", pair: named(root, server)},
		{name: "no DNS name, both usages", pair: unnamed(server, client), isUser: true},
		{name: "no DNS name, no extended key usage", pair: unnamed(), isUser: true},
		{name: "intermediate CA, both usages", pair: named(unrestrictedCA, server, client), isNode: true},
		{name: "intermediate CA, client only", pair: named(unrestrictedCA, client), isUser: true},
		{name: "CA for clients, both usages", pair: named(clientCA, server, client), isUser: true},
		{name: "CA for clients, no extended key usage", pair: named(clientCA), isUser: true},
	}
}

// sign returns a new certificate, followed by its issuer's chain. Without an issuer, it is self-signed.
func (n *certNode) sign(issuer *tls.Certificate, template *x509.Certificate) tls.Certificate {
	n.t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	n.check(nil, err)
	if issuer == nil {
		issuer = &tls.Certificate{Leaf: template, PrivateKey: key}
	}
	template.NotBefore = time.Now().Add(-time.Hour)
	template.NotAfter = time.Now().Add(time.Hour)
	der, err := x509.CreateCertificate(rand.Reader, template, issuer.Leaf, key.Public(), issuer.PrivateKey)
	n.check(nil, err)
	leaf, err := x509.ParseCertificate(der)
	n.check(nil, err)
	return tls.Certificate{Certificate: append([][]byte{der}, issuer.Certificate...), PrivateKey: key, Leaf: leaf}
}

// listenAsTunnel returns a listener that makes the TLS handshake of a connection that other routers relay to the node.
func (n *certNode) listenAsTunnel() net.Listener {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	n.check(nil, err)
	n.t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			_ = n.secureTunnel(conn, "alice", false).(*tls.Conn).Handshake()
			conn.Close()
		}
	}()
	return listener
}

func TestG13PortsBetweenNodesRequireServerUsage(t *testing.T) {
	t.Parallel()
	n := newCertNode(t)
	companyCA := n.trustCompanyCA()
	n.testNode = startUnready(t, append(n.clusterTLS(), "--cluster.nodes", "name=a,raft=127.0.0.1:0,router=127.0.0.2:0",
		"--listeners", "address=127.0.0.1:0", "--listeners", "address=127.0.0.1:0,role=edge")...)
	ports := map[string]net.Listener{
		"raft":         n.raftListener,
		"cluster":      n.routerListener,
		"inter-router": n.interRouterListeners[0],
		"edge":         n.edgeListeners[0],
		"tunnel":       n.listenAsTunnel(),
	}
	for _, c := range usageCases(n, companyCA) {
		for port, listener := range ports {
			config := n.as("")
			config.Certificates = []tls.Certificate{c.pair}
			config.MaxVersion = tls.VersionTLS12 // so that the handshake itself fails if the certificate is refused
			conn, err := (&tls.Dialer{Config: config}).DialContext(n.ctx, "tcp", listener.Addr().String())
			if err == nil {
				conn.Close()
			}
			if (err == nil) != c.isNode {
				t.Errorf("%s, at the %s port: got the error %v, want accepted = %v", c.name, port, err, c.isNode)
			}
		}
	}
}

func TestG13OnlyACertificateThatCannotBeANodesLogsIn(t *testing.T) {
	t.Parallel()
	n := newCertNode(t)
	companyCA := n.trustCompanyCA()
	n.start(n.clusterTLS()...)
	n.check(n.api.CreateUser(n.ctx, admin.CreateUserRequest{Name: "a", Password: certNodePassword})) // the node's name
	for _, c := range usageCases(n, companyCA) {
		config := n.as("")
		config.Certificates = []tls.Certificate{c.pair}
		if _, err := n.logIn(config, goamqp.SASLTypeExternal("")); (err == nil) != c.isUser {
			t.Errorf("%s: got the error %v, want accepted = %v", c.name, err, c.isUser)
		}
	}
}
