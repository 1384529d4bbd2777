package node

import (
	"bytes"
	"context"
	"net/http"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/coder/websocket"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// The admin listener accepts WebSockets on /amqp and /. The dedicated listener accepts them on any path, and serves
// nothing else.
func TestWebSocketsAreAcceptedOnEachListenersPaths(t *testing.T) {
	t.Parallel()
	n := start(t, "--amqp.websocket.listen", "127.0.0.1:0")
	adminAddr, dedicated := n.adminListener.Addr().String(), n.webListener.Addr().String()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	for _, url := range []string{"ws://" + adminAddr + admin.PathAMQP, "ws://" + adminAddr,
		"ws://" + dedicated,
		"ws://" + dedicated + "/amqp", "ws://" + dedicated + "/any/other"} {
		ws, _, err := websocket.Dial(ctx, url, &websocket.DialOptions{Subprotocols: []string{"amqp"}})
		if err != nil {
			t.Errorf("%s: %v", url, err)
			continue
		}
		conn, err := goamqp.NewConn(ctx, websocket.NetConn(ctx, ws, websocket.MessageBinary), nil)
		if err != nil {
			t.Errorf("%s: %v", url, err)
			continue
		}
		if conn.Properties()["posthouse:node"] != "posthouse" {
			t.Errorf("%s: got the connection properties %v", url, conn.Properties())
		}
		conn.Close()
	}
	if _, resp, err := websocket.Dial(ctx, "ws://"+adminAddr+"/v1/amqp",
		&websocket.DialOptions{Subprotocols: []string{"amqp"}}); err == nil || resp.StatusCode != http.StatusNotFound {
		t.Errorf("another API path: got %v, want 404", resp)
	}
	var body bytes.Buffer
	if status := n.call(http.MethodGet, admin.PathAMQP, "", &body); status != http.StatusUpgradeRequired ||
		!strings.Contains(body.String(), "over WebSocket") {
		t.Errorf("a plain GET: got %d %s, want 426", status, body.String())
	}
	for _, path := range []string{admin.PathNode, admin.PathMetrics, admin.PathReady} {
		resp, err := http.Get("http://" + dedicated + path)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != http.StatusUpgradeRequired {
			t.Errorf("%s on the dedicated listener: got %s, want 426", path, resp.Status)
		}
	}
}

// Only the configured origins, and the listener's own, may open a WebSocket.
func TestOnlyAllowedOriginsMayOpenAWebSocket(t *testing.T) {
	t.Parallel()
	n := start(t, "--amqp.websocket.origins", "https://app.example.com, *.example.org")
	for origin, status := range map[string]int{"https://app.example.com": 101, "http://x.example.org": 101,
		"https://evil.example.com": 403, "http://" + n.adminListener.Addr().String(): 101} {
		ws, resp, err := websocket.Dial(context.Background(), "ws://"+n.adminListener.Addr().String()+admin.PathAMQP,
			&websocket.DialOptions{Subprotocols: []string{"amqp"}, HTTPHeader: http.Header{"Origin": {origin}}})
		if err == nil {
			ws.CloseNow()
		}
		if resp == nil || resp.StatusCode != status {
			t.Errorf("%s: %v %v, want %d", origin, resp, err, status)
		}
	}
}

func TestListenersRefuseReboundNames(t *testing.T) {
	t.Parallel()
	n := startUnready(t, "--amqp.websocket.listen", "127.0.0.1:0")
	for _, url := range []string{n.adminListener.Addr().String() + "/v1/node", n.webListener.Addr().String() + "/amqp"} {
		r, err := http.NewRequest(http.MethodGet, "http://"+url, nil)
		if err != nil {
			t.Fatal(err)
		}
		r.Host = "evil.example"
		resp, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		if resp.Body.Close(); resp.StatusCode != http.StatusForbidden {
			t.Errorf("%s: status %d", url, resp.StatusCode)
		}
	}
}
