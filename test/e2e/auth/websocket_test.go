//go:build e2e

package auth

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/coder/websocket"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// dialWebSocket opens a WebSocket with the given subprotocols.
func dialWebSocket(ctx context.Context, url string, trust *tls.Config, protocols ...string) (*websocket.Conn, *http.Response, error) {
	return websocket.Dial(ctx, url, &websocket.DialOptions{Subprotocols: protocols,
		HTTPClient: &http.Client{Transport: &http.Transport{TLSClientConfig: trust, DisableKeepAlives: true}}})
}

// logIn opens an AMQP connection over a WebSocket, and splits its output into messages of random sizes.
func logIn(t *testing.T, ctx context.Context, url string, trust *tls.Config, sasl goamqp.SASLType) (*goamqp.Conn, error) {
	t.Helper()
	ws, _, err := dialWebSocket(ctx, url, trust, "amqp")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ws.CloseNow() })
	return goamqp.NewConn(ctx, splittingConn{websocket.NetConn(context.Background(), ws, websocket.MessageBinary), testenv.Rand(0)},
		&goamqp.ConnOptions{SASLType: sasl})
}

// splittingConn splits each write at random offsets.
type splittingConn struct {
	net.Conn
	rng *rand.Rand
}

func (c splittingConn) Write(b []byte) (int, error) {
	for done := 0; ; {
		n := min(len(b)-done, 1+c.rng.IntN(1<<(4+c.rng.IntN(14))))
		if _, err := c.Conn.Write(b[done : done+n]); err != nil {
			return done, err
		}
		if done += n; done == len(b) {
			return done, nil
		}
	}
}

// Authentication over WebSocket follows the usual rules: PLAIN needs TLS, and EXTERNAL needs a client certificate.
func TestWebSocketLogsIn(t *testing.T) {
	n := sharedCluster.For(t).Nodes[0]
	ctx, cancel := context.WithTimeout(t.Context(), 60*time.Second)
	defer cancel()
	own, admin := "wss://"+n.WS, "wss://"+n.Admin+"/amqp"
	carol := user(t, "carol")
	pair, err := tls.LoadX509KeyPair(carol.Cert, carol.Key)
	if err != nil {
		t.Fatal(err)
	}
	withCert := roots(t)
	withCert.Certificates = []tls.Certificate{pair}
	issue(dir, "alice")
	asNode := roots(t)
	asNode.Certificates = []tls.Certificate{must(tls.LoadX509KeyPair(filepath.Join(dir, "alice.crt"), filepath.Join(dir, "alice.key")))(t)}
	for _, x := range []struct {
		name, url string
		trust     *tls.Config
		sasl      goamqp.SASLType
		in        bool
	}{
		{"PLAIN over TLS", own, roots(t), goamqp.SASLTypePlain("alice", "open sesame"), true},
		{"wrong password", own, roots(t), goamqp.SASLTypePlain("alice", "sesame"), false},
		{"EXTERNAL", own, withCert, goamqp.SASLTypeExternal(""), true},
		{"EXTERNAL without a certificate", own, roots(t), goamqp.SASLTypeExternal(""), false},
		{"EXTERNAL with a node's certificate", own, asNode, goamqp.SASLTypeExternal(""), false},
		{"anonymous", own, roots(t), goamqp.SASLTypeAnonymous(), false},
		{"without SASL", own, roots(t), nil, false},
		{"PLAIN on the admin listener", admin, roots(t), goamqp.SASLTypePlain("alice", "open sesame"), true},
		{"anonymous on the admin listener", admin, roots(t), goamqp.SASLTypeAnonymous(), false},
	} {
		t.Run(x.name, func(t *testing.T) {
			conn, err := logIn(t, ctx, x.url, x.trust, x.sasl)
			if (err == nil) != x.in {
				t.Fatalf("unexpected login result: %v", err)
			}
			if err == nil {
				defer conn.Close()
				roundTrip(t, ctx, conn, "websocket."+strings.ReplaceAll(x.name, " ", "."))
			}
		})
	}
}

// The listener presents the node's certificate, and refuses other subprotocols and text messages with a reason.
func TestWebSocketListenerAcceptsOnlyBinaryAMQPOverTLS(t *testing.T) {
	n := sharedCluster.For(t).Nodes[1]
	ctx, cancel := context.WithTimeout(t.Context(), 60*time.Second)
	defer cancel()
	if _, _, err := dialWebSocket(ctx, "wss://"+n.WS, nil, "amqp"); err == nil || !strings.Contains(err.Error(), "authority") {
		t.Errorf("a client that does not trust the CA: %v", err)
	}
	if _, _, err := dialWebSocket(ctx, "ws://"+n.WS, nil, "amqp"); err == nil {
		t.Error("a client without TLS was accepted")
	}
	for _, protocols := range [][]string{nil, {"mqtt"}, {"AMQP"}} {
		_, resp, err := dialWebSocket(ctx, "wss://"+n.WS+"/amqp", roots(t), protocols...)
		if err == nil || resp.StatusCode != http.StatusBadRequest {
			t.Fatalf("subprotocol %q: %v", protocols, err)
		}
		if body, _ := io.ReadAll(resp.Body); !strings.Contains(string(body), "request amqp") {
			t.Errorf("subprotocol %q: %s", protocols, body)
		}
	}
	ws, _, err := dialWebSocket(ctx, "wss://"+n.WS, roots(t), "amqp")
	if err != nil {
		t.Fatal(err)
	}
	defer ws.CloseNow()
	if err := ws.Write(ctx, websocket.MessageText, []byte("AMQP\x03\x01\x00\x00")); err != nil {
		t.Fatal(err)
	}
	if _, _, err := ws.Read(ctx); websocket.CloseStatus(err) != websocket.StatusUnsupportedData {
		t.Errorf("a text message: %v", err)
	}
}

// The failover list gives the other nodes' addresses for the transport that the client uses.
func TestFailoverListMatchesTheClientsTransport(t *testing.T) {
	s := begin(t)
	ctx, cancel := context.WithTimeout(t.Context(), 60*time.Second)
	defer cancel()
	nodes := s.Cluster.Nodes
	alice := goamqp.SASLTypePlain("alice", "open sesame")
	listed := func(conn *goamqp.Conn, err error) map[string]any {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		list, _ := conn.Properties()["failover-server-list"].([]any)
		all := map[string]any{}
		for _, x := range list {
			m := x.(map[string]any)
			all[net.JoinHostPort(m["network-host"].(string), fmt.Sprint(m["port"]))] = m["scheme"]
		}
		return all
	}
	secure := listed(goamqp.Dial(ctx, "amqps://"+nodes[0].AMQPS, &goamqp.ConnOptions{TLSConfig: roots(t), SASLType: alice}))
	if len(secure) != 2 || secure[nodes[1].AMQPS] != "amqps" || secure[nodes[2].AMQPS] != "amqps" {
		t.Errorf("over TLS: %v", secure)
	}
	web := listed(logIn(t, ctx, "wss://"+nodes[0].WS, roots(t), alice))
	if len(web) != 2 || web[nodes[1].WS] != "amqpwss" || web[nodes[2].WS] != "amqpwss" {
		t.Errorf("over WebSocket: %v", web)
	}
}

// Proton has no WebSocket transport, so its engine is driven over Python's websocket-client. This client contains no Go
// code.
func TestProtonExchangesMessagesOverWebSocket(t *testing.T) {
	if out, err := exec.Command(python, "-c", "import proton, websocket").CombinedOutput(); err != nil {
		t.Skipf("%s cannot import proton and websocket (Debian: python3-qpid-proton, python3-websocket): %v %s", python, err, out)
	}
	n := sharedCluster.For(t).Nodes[2]
	for _, size := range []string{"1", "200000"} {
		ctx, cancel := context.WithTimeout(t.Context(), 60*time.Second)
		defer cancel()
		cmd := exec.CommandContext(ctx, python, "testdata/overweb.py", "wss://"+n.WS, filepath.Join(dir, "ca.crt"),
			"alice", "open sesame", "websocket."+size, size)
		out, err := cmd.Output()
		if err != nil {
			if failed, ok := errors.AsType[*exec.ExitError](err); ok {
				out = failed.Stderr
			}
			t.Fatalf("%v: %s", err, out)
		}
		if want := `{"ended": null, "outcome": "ACCEPTED", "same": true, "product": "Posthouse"}`; strings.TrimSpace(string(out)) != want {
			t.Errorf("%s bytes: %s, want %s", size, out, want)
		}
	}
}
