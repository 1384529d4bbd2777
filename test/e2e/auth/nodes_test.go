//go:build e2e

package auth

import (
	"context"
	"crypto/tls"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// The ports between nodes refuse peers without a certificate, with a user's certificate, or with one from another CA.
func TestNodePortsRequireANodeCertificate(t *testing.T) {
	n := sharedCluster.For(t).Nodes[0]
	otherCA := t.TempDir()
	initCA(otherCA)
	issue(otherCA, "b")
	eve := user(t, "eve")
	pair := func(cert, key string) []tls.Certificate {
		p, err := tls.LoadX509KeyPair(cert, key)
		if err != nil {
			t.Fatal(err)
		}
		return []tls.Certificate{p}
	}
	for name, x := range map[string]struct {
		certificates []tls.Certificate
		good         bool
	}{
		"no certificate":   {nil, false},
		"user certificate": {pair(eve.Cert, eve.Key), false},
		"another CA":       {pair(filepath.Join(otherCA, "b.crt"), filepath.Join(otherCA, "b.key")), false},
		"node certificate": {pair(filepath.Join(dir, "b.crt"), filepath.Join(dir, "b.key")), true},
	} {
		for port, address := range map[string]string{"raft": n.RaftAddress(), "router": n.RouterAddress()} {
			t.Run(name+" to "+port, func(t *testing.T) {
				cfg := roots(t)
				cfg.ServerName, cfg.Certificates = "a", x.certificates
				if got := handshakeSucceeds(t, address, cfg); got != x.good {
					t.Errorf("handshake succeeded: %t", got)
				}
			})
		}
	}
}

// handshakeSucceeds reports whether the peer accepts the client's certificate.
func handshakeSucceeds(t *testing.T, address string, cfg *tls.Config) bool {
	t.Helper()
	cfg.MaxVersion = tls.VersionTLS12 // with TLS 1.3 the refusal arrives only after the handshake
	c, err := tls.Dial("tcp", address, cfg)
	if err != nil {
		return false
	}
	c.Close()
	return true
}

// Replacing certificates on a running cluster keeps existing connections, and new connections get the new certificates.
// An invalid file is ignored.
func TestCertificatesAreReloaded(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	nodes := s.Cluster.Nodes
	address := s.Name("orders")
	before := map[*cluster.Node]*big.Int{}
	for _, n := range nodes {
		before[n] = serial(t, n)
	}
	ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
	defer cancel()
	dial := func(n *cluster.Node) *goamqp.Conn {
		conn, err := goamqp.Dial(ctx, "amqps://"+n.AMQPS,
			&goamqp.ConnOptions{TLSConfig: roots(t), SASLType: goamqp.SASLTypePlain("alice", "open sesame")})
		if err != nil {
			t.Fatal(err)
		}
		return conn
	}
	conn := dial(nodes[0])
	defer conn.Close()
	roundTrip(t, ctx, conn, address)

	s.Step("an invalid certificate file")
	key := filepath.Join(dir, "a.crt")
	whole, err := os.ReadFile(key)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(key, []byte("truncated"), 0o644); err != nil {
		t.Fatal(err)
	}
	s.Eventually(func() bool { return strings.Contains(nodes[0].Log(), "the previous ones stay in use") }, func() string {
		return "the failed reload was not logged"
	})
	if serial(t, nodes[0]).Cmp(before[nodes[0]]) != 0 {
		t.Error("the node presents a different certificate")
	}
	if err := os.WriteFile(key, whole, 0o644); err != nil {
		t.Fatal(err)
	}

	s.Step("new certificates")
	logged := map[*cluster.Node]int{}
	for _, n := range nodes {
		logged[n] = len(n.Log())
	}
	for _, n := range nodes {
		issue(dir, n.Name)
	}
	for _, n := range nodes {
		s.Eventually(func() bool { return serial(t, n).Cmp(before[n]) != 0 }, func() string {
			return "node " + n.Name + " still presents its old certificate"
		})
	}
	roundTrip(t, ctx, conn, address+".old")
	again := dial(nodes[1])
	defer again.Close()
	roundTrip(t, ctx, again, address+".new")
	for _, n := range nodes {
		for _, lost := range []string{"node is not connected", "peer is unreachable"} {
			if strings.Contains(n.Log()[logged[n]:], lost) {
				t.Errorf("node %s lost a peer: %s", n.Name, lost)
			}
		}
	}

	s.Step("one node restarts while the others keep running")
	nodes[2].Terminate()
	nodes[2].Restart()
	s.Cluster.WaitReady(actor.Timeout)
	roundTrip(t, ctx, conn, address+".after")
}

// serial returns the serial number of the certificate that a node presents.
func serial(t *testing.T, n *cluster.Node) *big.Int {
	t.Helper()
	c, err := tls.Dial("tcp", n.AMQPS, roots(t))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	return c.ConnectionState().PeerCertificates[0].SerialNumber
}

// A node with an expired certificate refuses to start and reports the reason.
func TestNodeWithAnExpiredCertificateRefusesToStart(t *testing.T) {
	n := sharedCluster.For(t).Nodes[0]
	old := t.TempDir()
	initCA(old)
	if _, err := certs.Issue(old, certs.Request{Node: "x", Validity: time.Nanosecond}); err != nil {
		t.Fatal(err)
	}
	_, err := n.Command("serve", "--data", t.TempDir(), "--amqp.listen", "127.0.0.1:0", "--admin.listen", "127.0.0.1:0",
		"--amqp.tls.cert", filepath.Join(old, "x.crt"), "--amqp.tls.key", filepath.Join(old, "x.key"))
	if err == nil || !strings.Contains(err.Error(), "has expired on") {
		t.Errorf("got %v", err)
	}
}
