//go:build external

package node

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/coder/websocket"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const haproxySource = "127.0.0.9"

// startHAProxy runs HAProxy in front of a listener, and returns its address.
func startHAProxy(t *testing.T, backend net.Listener, option string) string {
	t.Helper()
	front, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer front.Close()
	inherited, err := front.File()
	if err != nil {
		t.Fatal(err)
	}
	defer inherited.Close()
	file := filepath.Join(t.TempDir(), "haproxy.cfg")
	text := fmt.Sprintf(`global
  maxconn 10
listen posthouse
  bind fd@3
  timeout connect 1m
  timeout client 1m
  timeout server 1m
  server a %s source %s %s
`, backend.Addr(), haproxySource, option)
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), "/usr/sbin/haproxy", "-db", "-f", file)
	cmd.ExtraFiles = []*os.File{inherited}
	cmd.Stderr = t.Output()
	if err := cmd.Start(); err != nil {
		t.Fatalf("%v; install the Debian package haproxy", err)
	}
	t.Cleanup(func() { cmd.Wait() })
	return front.Addr().String()
}

// Behind HAProxy, every kind of client listener sees the client's own address.
func TestListenersSeeTheClientAddressBehindHAProxy(t *testing.T) {
	dir := t.TempDir()
	if _, err := certs.InitCA(dir, "test", time.Hour); err != nil {
		t.Fatal(err)
	}
	issued, err := certs.Issue(dir, certs.Request{Node: "a", Hosts: []string{"127.0.0.1"}, Validity: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	n := start(t, "--amqp.trusted-proxies", haproxySource, "--admin.trusted-proxies", haproxySource+"/32",
		"--amqp.tls.listen", "127.0.0.1:0", "--amqp.tls.cert", issued.Cert, "--amqp.tls.key", issued.Key,
		"--amqp.websocket.listen", "127.0.0.1:0")
	for _, option := range []string{"send-proxy", "send-proxy-v2"} {
		for name, x := range map[string]struct {
			listener       net.Listener
			tls, webSocket bool
		}{
			"amqp":  {listener: n.clientListener},
			"amqps": {listener: n.tlsListener, tls: true},
			"wss":   {listener: n.webListener, tls: true, webSocket: true},
			"admin": {listener: n.adminListener, webSocket: true},
		} {
			t.Run(option+"/"+name, func(t *testing.T) {
				nc := dialFrom(t, "127.0.0.77", startHAProxy(t, x.listener, option))
				client := nc.LocalAddr().String()
				if x.tls {
					nc = tls.Client(nc, &tls.Config{InsecureSkipVerify: true})
				}
				if x.webSocket {
					nc = upgradeToWebSocket(t, nc)
				}
				conn, err := goamqp.NewConn(t.Context(), nc, nil)
				if err != nil {
					t.Fatal(err)
				}
				defer conn.Close()
				waitFor(t, "the node lists a connection from "+client, func() bool {
					var list bytes.Buffer
					n.call(http.MethodGet, admin.PathConnections, "", &list)
					return strings.Contains(list.String(), strconv.Quote(client))
				})
			})
		}
	}
}

func upgradeToWebSocket(t *testing.T, nc net.Conn) net.Conn {
	t.Helper()
	transport := &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) { return nc, nil }}
	ws, _, err := websocket.Dial(t.Context(), "ws://localhost/amqp",
		&websocket.DialOptions{Subprotocols: []string{"amqp"}, HTTPClient: &http.Client{Transport: transport}})
	if err != nil {
		t.Fatal(err)
	}
	return websocket.NetConn(t.Context(), ws, websocket.MessageBinary)
}
