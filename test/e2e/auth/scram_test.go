//go:build e2e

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
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// GNU SASL authenticates with SCRAM-SHA-256, and verifies the node's proof.
func TestGNUSASLLogsIn(t *testing.T) {
	if _, err := exec.LookPath("gsasl"); err != nil {
		t.Skip("gsasl is missing (Debian: gsasl)")
	}
	testSCRAMClient(t, "SCRAM-SHA-256", func(user, password string) []string {
		return []string{"gsasl", "--client", "--mechanism", "SCRAM-SHA-256", "--no-cb", "--authentication-id",
			user, "--authorization-id", "", "--password", password}
	})
}

// A Python client does the same with SCRAM-SHA-512, which GNU SASL lacks.
func TestPythonLogsInWithSHA512(t *testing.T) {
	testenv.SoakOnly(t)
	testSCRAMClient(t, "SCRAM-SHA-512", func(user, password string) []string {
		return []string{"python3", "testdata/scram.py", "sha512", user, password}
	})
}

func testSCRAMClient(t *testing.T, mechanism amqp.Symbol, command func(user, password string) []string) {
	n := sharedCluster.For(t).Nodes[0]
	for name, x := range map[string]struct {
		user, password string
		code           amqp.SASLCode
	}{
		"right":          {"alice", "open sesame", amqp.SASLOK},
		"wrong password": {"alice", "sesame", amqp.SASLAuth},
		"no such user":   {"eve", "open sesame", amqp.SASLAuth},
	} {
		t.Run(name, func(t *testing.T) {
			client := startSASLProcess(t, command(x.user, x.password))
			c := dialSASL(t, n.AMQP)
			mechanisms, ok := c.read().(*amqp.SASLMechanisms)
			if !ok || len(mechanisms.Mechanisms) != 2 || mechanisms.Mechanisms[0] != "SCRAM-SHA-512" ||
				mechanisms.Mechanisms[1] != "SCRAM-SHA-256" {
				t.Fatalf("mechanisms offered without TLS: %+v", mechanisms)
			}
			c.write(&amqp.SASLInit{Mechanism: mechanism, InitialResponse: client.read()})
			challenge, ok := c.read().(*amqp.SASLChallenge)
			if !ok {
				t.Fatal("no challenge")
			}
			client.write(challenge.Challenge)
			c.write(&amqp.SASLResponse{Response: client.read()})
			outcome, ok := c.read().(*amqp.SASLOutcome)
			if !ok || outcome.Code != x.code {
				t.Fatalf("outcome %+v, want code %d", outcome, x.code)
			}
			if x.code == amqp.SASLOK {
				client.write(outcome.AdditionalData)
				client.wantServerTrusted()
			}
		})
	}
}

// saslProcess is an external SASL client that exchanges base64 lines over its standard streams.
type saslProcess struct {
	t           *testing.T
	in          io.WriteCloser
	out         *bufio.Reader
	diagnostics io.Reader
}

func startSASLProcess(t *testing.T, command []string) *saslProcess {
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
	p := &saslProcess{t: t, in: in, out: bufio.NewReader(out), diagnostics: diagnostics}
	t.Cleanup(func() {
		in.Close()
		cmd.Process.Kill()
		cmd.Wait()
	})
	return p
}

func (p *saslProcess) read() []byte {
	p.t.Helper()
	for {
		line, err := p.out.ReadString('\n')
		if err != nil {
			p.t.Fatalf("read from the client: %v", err)
		}
		if b, err := base64.StdEncoding.DecodeString(strings.TrimSpace(line)); err == nil && len(b) > 0 {
			return b
		}
	}
}

func (p *saslProcess) write(b []byte) {
	p.t.Helper()
	if _, err := io.WriteString(p.in, base64.StdEncoding.EncodeToString(b)+"\n"); err != nil {
		p.t.Fatal(err)
	}
}

// wantServerTrusted checks that the client has accepted the node's proof.
func (p *saslProcess) wantServerTrusted() {
	p.t.Helper()
	p.write(nil)
	p.in.Close()
	output, err := io.ReadAll(io.MultiReader(p.out, p.diagnostics))
	if err != nil || !strings.Contains(string(output), "server trusted") {
		p.t.Errorf("the client did not trust the server: %v %s", err, output)
	}
}

// saslConn exchanges raw SASL frames.
type saslConn struct {
	t        *testing.T
	c        net.Conn
	buffered []byte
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
		t.Fatalf("got header %v in response to the SASL header", got)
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
		f, rest, ok, err := amqp.NextFrame(s.buffered, 4096)
		if err != nil {
			s.t.Fatal(err)
		}
		if ok {
			body, err := amqp.DecodeSASL(f.Body)
			if err != nil {
				s.t.Fatal(err)
			}
			s.buffered = append([]byte(nil), rest...)
			return body
		}
		b := make([]byte, 4096)
		n, err := s.c.Read(b)
		if err != nil {
			s.t.Fatal(err)
		}
		s.buffered = append(s.buffered, b[:n]...)
	}
}
