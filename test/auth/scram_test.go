package auth

import (
	"bufio"
	"encoding/base64"
	"io"
	"net"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// GNU SASL proves that it knows a password, and checks that the node does, too.
func TestGNUSASLLogsIn(t *testing.T) {
	if _, err := exec.LookPath("gsasl"); err != nil {
		t.Skip("gsasl is missing (Debian: gsasl)")
	}
	strangersLogIn(t, "SCRAM-SHA-256", func(user, password string) []string {
		return []string{"gsasl", "--client", "--mechanism", "SCRAM-SHA-256", "--no-cb", "--authentication-id", user, "--authorization-id", "", "--password", password}
	})
}

// So does Python's standard library with the longer hash, which GNU SASL does not have.
func TestPythonLogsInWithSHA512(t *testing.T) {
	strangersLogIn(t, "SCRAM-SHA-512", func(user, password string) []string {
		return []string{"python3", "testdata/scram.py", "sha512", user, password}
	})
}

func strangersLogIn(t *testing.T, mechanism amqp.Symbol, command func(user, password string) []string) {
	n := cluster.For(t).Nodes[0]
	for name, x := range map[string]struct {
		user, password string
		code           amqp.SASLCode
	}{
		"right":          {"alice", "open sesame", amqp.SASLOK},
		"wrong password": {"alice", "sesame", amqp.SASLAuth},
		"no such user":   {"eve", "open sesame", amqp.SASLAuth},
	} {
		t.Run(name, func(t *testing.T) {
			client := startStranger(t, command(x.user, x.password))
			c := dialSASL(t, n.AMQP)
			mechanisms, ok := c.read().(*amqp.SASLMechanisms)
			if !ok || len(mechanisms.Mechanisms) != 2 || mechanisms.Mechanisms[0] != "SCRAM-SHA-512" || mechanisms.Mechanisms[1] != "SCRAM-SHA-256" {
				t.Fatalf("offered without TLS: %+v", mechanisms)
			}
			c.write(&amqp.SASLInit{Mechanism: mechanism, InitialResponse: client.says()})
			challenge, ok := c.read().(*amqp.SASLChallenge)
			if !ok {
				t.Fatal("no challenge")
			}
			client.hears(challenge.Challenge)
			c.write(&amqp.SASLResponse{Response: client.says()})
			outcome, ok := c.read().(*amqp.SASLOutcome)
			if !ok || outcome.Code != x.code {
				t.Fatalf("outcome %+v, want code %d", outcome, x.code)
			}
			if x.code == amqp.SASLOK {
				client.hears(outcome.AdditionalData)
				client.isContent()
			}
		})
	}
}

// stranger is a client of SASL that is none of ours. It speaks base64 in lines.
type stranger struct {
	t           *testing.T
	in          io.WriteCloser
	out         *bufio.Reader
	diagnostics io.Reader
}

func startStranger(t *testing.T, command []string) *stranger {
	t.Helper()
	cmd := exec.Command(command[0], command[1:]...)
	in, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	diagnostics, err := cmd.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	g := &stranger{t: t, in: in, out: bufio.NewReader(out), diagnostics: diagnostics}
	t.Cleanup(func() {
		in.Close()
		cmd.Process.Kill()
		cmd.Wait()
	})
	return g
}

func (g *stranger) says() []byte {
	g.t.Helper()
	for {
		line, err := g.out.ReadString('\n')
		if err != nil {
			g.t.Fatalf("the client: %v", err)
		}
		if b, err := base64.StdEncoding.DecodeString(strings.TrimSpace(line)); err == nil && len(b) > 0 {
			return b
		}
	}
}

func (g *stranger) hears(b []byte) {
	g.t.Helper()
	if _, err := io.WriteString(g.in, base64.StdEncoding.EncodeToString(b)+"\n"); err != nil {
		g.t.Fatal(err)
	}
}

// isContent fails if the client does not say that it trusts the node.
func (g *stranger) isContent() {
	g.t.Helper()
	g.hears(nil)
	g.in.Close()
	said, err := io.ReadAll(io.MultiReader(g.out, g.diagnostics))
	if err != nil || !strings.Contains(string(said), "server trusted") {
		g.t.Errorf("the client is not convinced: %v %s", err, said)
	}
}

// saslConn speaks SASL frames by hand.
type saslConn struct {
	t    *testing.T
	c    net.Conn
	have []byte
}

func dialSASL(t *testing.T, address string) *saslConn {
	t.Helper()
	c, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	if err := c.SetDeadline(time.Now().Add(30 * time.Second)); err != nil {
		t.Fatal(err)
	}
	if got := exchange(t, c, amqp.HeaderSASL); got != amqp.HeaderSASL {
		t.Fatalf("the SASL header is answered with %v", got)
	}
	return &saslConn{t: t, c: c}
}

func (s *saslConn) write(b amqp.SASLBody) {
	s.t.Helper()
	if _, err := s.c.Write(amqp.AppendSASLFrame(nil, b)); err != nil {
		s.t.Fatal(err)
	}
}

func (s *saslConn) read() amqp.SASLBody {
	s.t.Helper()
	for {
		f, rest, ok, err := amqp.NextFrame(s.have, 4096)
		if err != nil {
			s.t.Fatal(err)
		}
		if ok {
			body, err := amqp.DecodeSASL(f.Body)
			if err != nil {
				s.t.Fatal(err)
			}
			s.have = append([]byte(nil), rest...)
			return body
		}
		b := make([]byte, 4096)
		n, err := s.c.Read(b)
		if err != nil {
			s.t.Fatal(err)
		}
		s.have = append(s.have, b[:n]...)
	}
}
