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
)

// startNodeWithSharedCAs starts a node that has every kind of port, and trusts the same CAs for users and for other
// nodes: that of `cert init`, and companyCA, which can have intermediate CAs.
func startNodeWithSharedCAs(t *testing.T) (n *certNode, companyCA tls.Certificate) {
	n = newCertNode(t)
	companyCA = n.sign(nil, caTemplate("company"))
	trusted, err := os.ReadFile(n.file("ca.crt"))
	n.check(nil, err)
	trusted = append(trusted, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: companyCA.Leaf.Raw})...)
	n.check(nil, os.WriteFile(n.file("ca.crt"), trusted, 0o600))
	n.start("--node", "a", "--cluster.nodes", "name=a,raft=127.0.0.1:0,router=127.0.0.2:0",
		"--cluster.tls.cert", n.file("a.crt"), "--cluster.tls.key", n.file("a.key"), "--cluster.tls.ca", n.file("ca.crt"),
		"--listeners", "address=127.0.0.1:0", "--listeners", "address=127.0.0.1:0,role=edge")
	return n, companyCA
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

func TestG13PortsBetweenNodesRequireServerUsage(t *testing.T) {
	t.Parallel()
	n, companyCA := startNodeWithSharedCAs(t)
	dial := func(l net.Listener) func() net.Conn {
		return func() net.Conn {
			c, err := net.Dial("tcp", l.Addr().String())
			n.check(nil, err)
			return c
		}
	}
	ports := map[string]func() net.Conn{
		"raft":         dial(n.raftListener),
		"cluster":      dial(n.routerListener),
		"inter-router": dial(n.interRouterListeners[0]),
		"edge":         dial(n.edgeListeners[0]),
		"tunnel": func() net.Conn {
			ours, theirs := net.Pipe()
			go func() {
				defer theirs.Close()
				_ = n.secureTunnel(theirs, "alice", false).(*tls.Conn).Handshake()
			}()
			return ours
		},
	}
	for _, c := range usageCases(n, companyCA) {
		for port, connect := range ports {
			config := n.as("")
			config.Certificates = []tls.Certificate{c.pair}
			config.MaxVersion = tls.VersionTLS12 // so that the handshake itself fails if the certificate is refused
			conn := tls.Client(connect(), config)
			if err := conn.HandshakeContext(n.ctx); (err == nil) != c.isNode {
				t.Errorf("%s, at the %s port: got the error %v, want accepted = %v", c.name, port, err, c.isNode)
			}
			conn.NetConn().Close()
		}
	}
}
