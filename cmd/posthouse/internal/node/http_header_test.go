package node

import (
	"bufio"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"testing"
)

// statusOf sends a raw request from a source address, and returns the status of the response.
func statusOf(t *testing.T, source string, l net.Listener, request string) int {
	t.Helper()
	c := dialFrom(t, source, l.Addr().String())
	io.WriteString(c, request)
	response, err := http.ReadResponse(bufio.NewReader(c), nil)
	if err != nil {
		t.Fatal(err)
	}
	return response.StatusCode
}

func TestG07HeaderLinesAreBounded(t *testing.T) {
	n := start(t, "--metrics.listen", "127.0.0.1:0", "--amqp.websocket.listen", "127.0.0.1:0")
	for name, l := range map[string]net.Listener{"admin": n.adminListener, "metrics": n.metricsListener, "WebSocket": n.webListener} {
		status := func(header string) int {
			return statusOf(t, "127.0.0.1", l, "GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\nTransfer-Encoding: chunked\r\n"+header+"\r\n0\r\n\r\n")
		}
		isRefusal := func(status int) bool {
			return status == http.StatusRequestHeaderFieldsTooLarge || status == http.StatusBadRequest
		}
		if got := status(strings.Repeat("a: b\r\n", maxHeaderValues-10)); isRefusal(got) {
			t.Errorf("%s: a short header got status %d", name, got)
		}
		if got := status(strings.Repeat("a: b\r\n", maxHeaderValues)); !isRefusal(got) {
			t.Errorf("%s: too many lines got status %d", name, got)
		}
		if got := status("Trailer: " + strings.Repeat("a,", maxHeaderValues) + "a\r\n"); !isRefusal(got) {
			t.Errorf("%s: too many trailer names got status %d", name, got)
		}
	}
}

func TestG07LargeHandshakesAreBounded(t *testing.T) {
	pools := newSocketPools(descriptorBudget{clientHandshakes: 100, clients: 100}, slog.New(slog.DiscardHandler))
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer tcp.Close()
	listener := pooledListener{Listener: tcp, pools: pools, pool: &pools.clientHandshakes}
	receive := func(size int) (net.Conn, error) {
		peer, dialErr := net.Dial("tcp", tcp.Addr().String())
		c, acceptErr := listener.Accept()
		if err := errors.Join(dialErr, acceptErr); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		go func() {
			defer peer.Close()
			_, _ = peer.Write(make([]byte, size))
		}()
		_, err := io.Copy(io.Discard, struct{ io.Reader }{c}) // hides the WriteTo of the TCP connection
		return c, err
	}
	var large net.Conn
	for range maxLargeHandshakes {
		if large, err = receive(2 * largeHandshakeBytes); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := receive(2 * largeHandshakeBytes); !errors.Is(err, errLargeHandshakes) {
		t.Errorf("one more large handshake got %v", err)
	}
	if _, err := receive(largeHandshakeBytes); err != nil {
		t.Errorf("a small handshake got %v", err)
	}
	pools.move(large, &pools.clients)
	if _, err := receive(2 * largeHandshakeBytes); err != nil {
		t.Errorf("after another had logged in, a large handshake got %v", err)
	}
}
