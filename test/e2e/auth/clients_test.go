//go:build e2e

package auth

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/proton"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// python is Debian's interpreter, which sees the python3-* packages.
const python = "/usr/bin/python3"

// Proton logs in with each mechanism that Debian's build supports, and is refused without valid credentials or without
// TLS.
func TestProtonLogsIn(t *testing.T) {
	testenv.SoakOnly(t)
	t.Run("python", func(t *testing.T) {
		testenv.SoakOnly(t) // it wraps the C library
		if out, err := exec.Command(python, "-c", "import proton").CombinedOutput(); err != nil {
			t.Skipf("%s cannot import proton (Debian: python3-qpid-proton): %v %s", python, err, out)
		}
		protonLogsIn(t, python, "testdata/login.py")
	})
	t.Run("c", func(t *testing.T) { protonLogsIn(t, proton.C.Program(t, "testdata/login.c")) })
}

func protonLogsIn(t *testing.T, client ...string) {
	n := sharedCluster.For(t).Nodes[0]
	plain, secure := "amqp://"+n.AMQP, "amqps://"+n.AMQPS
	ca, otherCA := filepath.Join(dir, "ca.crt"), t.TempDir()
	initCA(otherCA)
	bob := user(t, "bob")
	for _, x := range []struct {
		name, url, ca, mechanism, user, password, cert, key string
		in                                                  bool
	}{
		{"PLAIN over TLS", secure, ca, "PLAIN", "alice", "open sesame", "-", "-", true},
		{"PLAIN over TLS, wrong password", secure, ca, "PLAIN", "alice", "sesame", "-", "-", false},
		{"PLAIN without TLS", plain, "-", "PLAIN", "alice", "open sesame", "-", "-", false},
		{"EXTERNAL", secure, ca, "EXTERNAL", "-", "-", bob.Cert, bob.Key, true},
		{"EXTERNAL without a certificate", secure, ca, "EXTERNAL", "-", "-", "-", "-", false},
		{"anonymous", secure, ca, "ANONYMOUS", "-", "-", "-", "-", false},
		{"server certificate from an untrusted CA", secure, filepath.Join(otherCA, "ca.crt"),
			"PLAIN", "alice", "open sesame", "-", "-", false},
	} {
		t.Run(x.name, func(t *testing.T) {
			out, err := exec.Command(client[0], append(client[1:], x.url, x.ca, x.mechanism, x.user, x.password, x.cert, x.key)...).Output()
			if err != nil {
				t.Fatalf("%v: %s", err, out)
			}
			var r struct {
				In, Got         bool
				Condition, Text string
			}
			if err := json.Unmarshal(out, &r); err != nil {
				t.Fatalf("%v: %s", err, out)
			}
			if r.In != x.in || r.Got != x.in {
				t.Errorf("logged in: %t, message received: %t, want %t (%s %s)", r.In, r.Got, x.in, r.Condition, r.Text)
			}
		})
	}
}

// roots returns a client configuration that trusts the cluster's CA.
func roots(t *testing.T) *tls.Config {
	t.Helper()
	pem, err := os.ReadFile(filepath.Join(dir, "ca.crt"))
	if err != nil {
		t.Fatal(err)
	}
	c := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "127.0.0.1"}
	c.RootCAs.AppendCertsFromPEM(pem)
	return c
}

// exchange sends a protocol header and returns the peer's.
func exchange(t *testing.T, c net.Conn, h amqp.ProtocolHeader) amqp.ProtocolHeader {
	t.Helper()
	if _, err := c.Write(h.Append(nil)); err != nil {
		t.Fatal(err)
	}
	b := make([]byte, amqp.ProtocolHeaderSize)
	if _, err := readFull(c, b); err != nil {
		t.Fatal(err)
	}
	got, err := amqp.ParseProtocolHeader(b)
	if err != nil {
		t.Fatal(err)
	}
	return got
}

func readFull(c net.Conn, b []byte) (n int, err error) {
	for n < len(b) && err == nil {
		var m int
		m, err = c.Read(b[n:])
		n += m
	}
	if n == len(b) {
		return n, nil
	}
	return n, err
}

// A client can start TLS on the plain port with the TLS protocol header (5.2.1), but not inside TLS.
func TestTLSHeaderStartsTLSOnlyOnAPlainConnection(t *testing.T) {
	n := sharedCluster.For(t).Nodes[1]
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	var d net.Dialer
	raw, err := d.DialContext(ctx, "tcp", n.AMQP)
	if err != nil {
		t.Fatal(err)
	}
	defer raw.Close()
	if got := exchange(t, raw, amqp.HeaderTLS); got != amqp.HeaderTLS {
		t.Fatalf("got header %v in response to the TLS header", got)
	}
	c := tls.Client(raw, roots(t))
	conn, err := goamqp.NewConn(ctx, c, &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain("alice", "open sesame")})
	if err != nil {
		t.Fatal(err)
	}
	roundTrip(t, ctx, conn, "header")
	conn.Close()

	again, err := tls.Dial("tcp", n.AMQPS, roots(t))
	if err != nil {
		t.Fatal(err)
	}
	defer again.Close()
	if got := exchange(t, again, amqp.HeaderTLS); got == amqp.HeaderTLS {
		t.Error("the node offered TLS inside TLS")
	}
}

// roundTrip sends a message and receives it.
func roundTrip(t *testing.T, ctx context.Context, conn *goamqp.Conn, address string) {
	t.Helper()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	receiver, err := session.NewReceiver(ctx, address, nil)
	if err != nil {
		t.Fatal(err)
	}
	sender, err := session.NewSender(ctx, address, nil)
	if err != nil {
		t.Fatal(err)
	}
	big := make([]byte, 300_000)
	sent := make(chan error, 1)
	go func() { sent <- sender.Send(ctx, goamqp.NewMessage(big), nil) }()
	m, err := receiver.Receive(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	if len(m.GetData()) != len(big) {
		t.Errorf("received %d of %d bytes", len(m.GetData()), len(big))
	}
	if err := receiver.AcceptMessage(ctx, m); err != nil {
		t.Fatal(err)
	}
	if err := <-sent; err != nil {
		t.Fatal(err)
	}
}

// A node's certificate is valid for its own names only.
func TestNodeCertificateIsValidOnlyForItsOwnNames(t *testing.T) {
	n := sharedCluster.For(t).Nodes[2]
	for name, good := range map[string]bool{"127.0.0.1": true, "c.example.com": true, "c": true, "a": false, "example.com": false} {
		cfg := roots(t)
		cfg.ServerName = name
		c, err := tls.Dial("tcp", n.AMQPS, cfg)
		if err == nil {
			c.Close()
		}
		if (err == nil) != good {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// The CLI logs in with a password or a certificate, and explains what is wrong with either.
func TestCLILogsInWithAPasswordOrACertificate(t *testing.T) {
	n := sharedCluster.For(t).Nodes[0]
	ca := filepath.Join(dir, "ca.crt")
	carol := user(t, "carol")
	passwordFile := filepath.Join(t.TempDir(), "password")
	if err := os.WriteFile(passwordFile, []byte("open sesame\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	password := []string{"--url", "amqps://alice@" + n.AMQPS, "--password-file", passwordFile, "--tls-ca", ca}
	certificate := []string{"--url", "amqps://" + n.AMQPS, "--tls-ca", ca, "--tls-cert", carol.Cert, "--tls-key", carol.Key}
	mustRun := func(args ...string) string {
		t.Helper()
		out, err := n.Command(args...)
		if err != nil {
			t.Fatal(err)
		}
		return out
	}
	mustRun(append([]string{"sub", "orders", "--durable", "billing", "--idle", "10ms"}, password...)...)
	mustRun(append([]string{"pub", "orders", "order 4711"}, certificate...)...)
	if out := mustRun(append([]string{"sub", "orders", "--durable", "billing", "--count", "1"}, password...)...); !strings.Contains(out,
		"order 4711") {
		t.Errorf("received %q", out)
	}
	if out := mustRun("subscription", "show", "billing"); !strings.Contains(out, "alice") {
		t.Errorf("the owner is not the authenticated user: %s", out)
	}
	// Ownership follows the user name, whatever the mechanism.
	alice := user(t, "alice")
	mustRun("sub", "orders", "--durable", "billing", "--idle", "10ms", "--url", "amqps://"+n.AMQPS,
		"--tls-ca", ca, "--tls-cert", alice.Cert, "--tls-key", alice.Key)
	for want, args := range map[string][]string{
		"shows in the process list":     {"--url", "amqp://alice:open%20sesame@" + n.AMQP},
		"begin --url with amqps://":     {"--url", "amqp://" + n.AMQP, "--tls-cert", carol.Cert, "--tls-key", carol.Key},
		"must be used together":         {"--url", "amqps://" + n.AMQPS, "--tls-cert", carol.Cert},
		"password is wrong":             {"--url", "amqps://nobody@" + n.AMQPS, "--password-file", passwordFile, "--tls-ca", ca},
		"contains no PEM certificate":   {"--url", "amqps://" + n.AMQPS, "--tls-ca", carol.Key},
		"no such file":                  {"--url", "amqps://" + n.AMQPS, "--tls-ca", filepath.Join(dir, "none")},
		fmt.Sprintf("%s: ", "--tls-ca"): {"--url", "amqps://" + n.AMQPS, "--tls-ca", filepath.Join(dir, "none")},
	} {
		if _, err := n.Command(append([]string{"sub", "orders", "--idle", "10ms"}, args...)...); err == nil ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("%q: want an error containing %q, got %v", args, want, err)
		}
	}
}
