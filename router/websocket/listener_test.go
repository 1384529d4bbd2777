package websocket

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"
	"go.uber.org/goleak"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// server returns a Listener behind a real HTTP server.
func server(t *testing.T, origins ...string) (*Listener, *httptest.Server) {
	t.Helper()
	l := New(&net.TCPAddr{}, origins)
	s := httptest.NewServer(l)
	t.Cleanup(func() {
		s.Close()
		l.Close()
		l.Wait()
	})
	return l, s
}

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	t.Cleanup(cancel)
	return ctx
}

// connect returns both ends of a new connection.
func connect(t *testing.T) (*websocket.Conn, net.Conn) {
	t.Helper()
	l, s := server(t)
	ws, _, err := websocket.Dial(testContext(t), s.URL, &websocket.DialOptions{Subprotocols: []string{"binary", Subprotocol}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ws.CloseNow() })
	if ws.Subprotocol() != Subprotocol {
		t.Errorf("the subprotocol is %q", ws.Subprotocol())
	}
	nc, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	return ws, nc
}

// The byte stream is the same in both directions, however it is split into messages and reads.
func TestBytesAreAStream(t *testing.T) {
	ws, nc := connect(t)
	reads, writes := testenv.Rand(0), testenv.Rand(1)
	sent := make([]byte, 1<<20)
	for i := range sent {
		sent[i] = byte(writes.Uint32())
	}
	go func() {
		for b := sent; len(b) > 0; {
			n := min(len(b), writes.IntN(3*readSize)) // sometimes empty
			if err := ws.Write(context.Background(), websocket.MessageBinary, b[:n]); err != nil {
				t.Error(err)
				return
			}
			b = b[n:]
		}
	}()
	got := make([]byte, 0, len(sent))
	for len(got) < len(sent) {
		b := make([]byte, 1+reads.IntN(2*readSize))
		n, err := nc.Read(b)
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, b[:n]...)
	}
	if !bytes.Equal(got, sent) {
		t.Error("the server read different bytes")
	}
	go func() {
		if n, err := nc.Write(sent); err != nil || n != len(sent) {
			t.Errorf("wrote %d: %v", n, err)
		}
	}()
	ws.SetReadLimit(65535) // the default limit of Qpid JMS
	for got = got[:0]; len(got) < len(sent); {
		kind, b, err := ws.Read(testContext(t))
		if err != nil || kind != websocket.MessageBinary {
			t.Fatal(kind, err)
		}
		got = append(got, b...)
	}
	if !bytes.Equal(got, sent) {
		t.Error("the client read different bytes")
	}
}

// A read deadline interrupts a read without closing the connection.
func TestReadDeadlineKeepsConnection(t *testing.T) {
	ws, nc := connect(t)
	b := make([]byte, 8)
	for range 3 {
		woken := make(chan error)
		go func() {
			_, err := nc.Read(b)
			woken <- err
		}()
		nc.SetReadDeadline(time.Unix(1, 0))
		if err := <-woken; !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Fatalf("a read whose deadline has passed: %v", err)
		}
		nc.SetReadDeadline(time.Time{})
		if err := ws.Write(testContext(t), websocket.MessageBinary, []byte("hello")); err != nil {
			t.Fatal(err)
		}
		if n, err := nc.Read(b); err != nil || string(b[:n]) != "hello" {
			t.Fatalf("after it: %q, %v", b[:n], err)
		}
	}
}

// Pings are still answered after a write deadline has passed.
func TestPingsAreAnsweredAfterAWriteDeadline(t *testing.T) {
	ws, nc := connect(t)
	deadline := time.Now().Add(time.Second)
	nc.SetWriteDeadline(deadline)
	if _, err := nc.Write([]byte("x")); err != nil {
		t.Fatal(err)
	}
	if _, _, err := ws.Read(testContext(t)); err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Until(deadline) + 10*time.Millisecond) // the deadline passes between writes
	if err := ws.Ping(ws.CloseRead(testContext(t))); err != nil {
		t.Fatalf("ping: %v", err)
	}
}

// A deadline bounds the write to a peer that does not read.
func TestWriteToAPeerThatDoesNotReadEndsAtTheDeadline(t *testing.T) {
	_, nc := connect(t)
	nc.SetWriteDeadline(time.Now().Add(100 * time.Millisecond))
	start := time.Now()
	var err error
	for err == nil && time.Since(start) < 10*time.Second {
		_, err = nc.Write(make([]byte, 1<<20))
	}
	var timeout net.Error
	if !errors.As(err, &timeout) || !timeout.Timeout() {
		t.Errorf("got %v, want a timeout", err)
	}
}

// The HTTP server's timeouts do not apply to an upgraded connection.
func TestServerTimeoutsDoNotApply(t *testing.T) {
	l := New(&net.TCPAddr{}, nil)
	s := httptest.NewUnstartedServer(l)
	const timeout = 100 * time.Millisecond
	s.Config.ReadTimeout, s.Config.WriteTimeout, s.Config.IdleTimeout = timeout, timeout, timeout
	s.Start()
	defer func() {
		s.Close()
		l.Close()
		l.Wait()
	}()
	ws, _, err := websocket.Dial(testContext(t), s.URL, &websocket.DialOptions{Subprotocols: []string{Subprotocol}})
	if err != nil {
		t.Fatal(err)
	}
	defer ws.CloseNow()
	nc, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	time.Sleep(3 * timeout)
	s.Config.Shutdown(testContext(t)) // nor does its shutdown
	if err := ws.Write(testContext(t), websocket.MessageBinary, []byte("x")); err != nil {
		t.Fatal(err)
	}
	b := make([]byte, 8)
	if n, err := nc.Read(b); err != nil || n != 1 {
		t.Fatalf("read %d bytes: %v", n, err)
	}
	if _, err := nc.Write(b[:1]); err != nil {
		t.Fatal(err)
	}
	if _, got, err := ws.Read(testContext(t)); err != nil || len(got) != 1 {
		t.Errorf("got %q, %v", got, err)
	}
}

// A text message closes the connection with the status from RFC 6455.
func TestTextIsRefused(t *testing.T) {
	ws, nc := connect(t)
	if err := ws.Write(testContext(t), websocket.MessageText, []byte("hello")); err != nil {
		t.Fatal(err)
	}
	if _, err := nc.Read(make([]byte, 8)); err == nil || errors.Is(err, io.EOF) {
		t.Errorf("read: %v", err)
	}
	_, _, err := ws.Read(testContext(t))
	if websocket.CloseStatus(err) != websocket.StatusUnsupportedData || !strings.Contains(err.Error(), "binary") {
		t.Errorf("the client got %v", err)
	}
}

// Either end may start the close handshake, and a silent peer does not block it.
func TestEitherEndCanCloseAndASilentPeerDoesNotBlockIt(t *testing.T) {
	t.Run("ours", func(t *testing.T) {
		ws, nc := connect(t)
		nc.Close()
		nc.Close()
		if _, _, err := ws.Read(testContext(t)); websocket.CloseStatus(err) != websocket.StatusNormalClosure {
			t.Errorf("the client got %v", err)
		}
		if _, err := nc.Read(make([]byte, 1)); err == nil {
			t.Error("a closed connection can be read")
		}
		if _, err := nc.Write(make([]byte, 1)); err == nil {
			t.Error("a closed connection can be written")
		}
	})
	t.Run("theirs", func(t *testing.T) {
		ws, nc := connect(t)
		go ws.Close(websocket.StatusNormalClosure, "")
		if _, err := nc.Read(make([]byte, 1)); err != io.EOF {
			t.Errorf("read: %v", err)
		}
	})
	t.Run("dropped", func(t *testing.T) {
		ws, nc := connect(t)
		ws.CloseNow()
		if _, err := nc.Read(make([]byte, 1)); err == nil {
			t.Error("a dropped connection can be read")
		}
	})
	t.Run("mute", func(t *testing.T) {
		l, s := server(t)
		raw := handshake(t, s.Listener.Addr().String(), "")
		defer raw.Close()
		nc, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		start := time.Now()
		nc.Close()
		if took := time.Since(start); took > closeTimeout/2 {
			t.Errorf("Close takes %v", took)
		}
		l.Close()
		l.Wait()
		if took := time.Since(start); took > 5*closeTimeout {
			t.Errorf("closing a silent peer took %v", took)
		}
	})
}

// handshake opens a WebSocket without the library.
func handshake(t *testing.T, address, headers string) net.Conn {
	t.Helper()
	c, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	c.SetDeadline(time.Now().Add(20 * time.Second))
	fmt.Fprintf(c, "GET / HTTP/1.1\r\nHost: node:80\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Protocol: amqp\r\n%s\r\n", headers)
	response := make([]byte, 0, 1024)
	for !bytes.HasSuffix(response, []byte("\r\n\r\n")) {
		if len(response) == cap(response) {
			t.Fatalf("unexpected response %s", response)
		}
		if _, err := c.Read(response[len(response) : len(response)+1]); err != nil {
			t.Fatalf("%v after %q", err, response)
		}
		response = response[:len(response)+1]
	}
	if !bytes.HasPrefix(response, []byte("HTTP/1.1 101 ")) {
		t.Fatalf("unexpected response %s", response)
	}
	return c
}

// An unacceptable request gets an HTTP error that names the problem and the remedy.
func TestBadRequestGetsAnHTTPErrorThatNamesTheProblem(t *testing.T) {
	_, s := server(t)
	header := func(lines ...string) http.Header {
		h := http.Header{}
		for _, line := range lines {
			key, value, _ := strings.Cut(line, ": ")
			h.Add(key, value)
		}
		return h
	}
	upgrade := []string{"Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13", "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=="}
	for name, x := range map[string]struct {
		method  string
		header  http.Header
		status  int
		message string
	}{
		"plain GET":                   {"GET", nil, http.StatusUpgradeRequired, "accepts AMQP 1.0 over WebSocket"},
		"no subprotocol":              {"GET", header(upgrade...), http.StatusBadRequest, `Sec-WebSocket-Protocol is ""; request amqp`},
		"another":                     {"GET", header(append(upgrade, "Sec-WebSocket-Protocol: mqtt, binary")...), http.StatusBadRequest, `"mqtt, binary"`},
		"subprotocol with our prefix": {"GET", header(append(upgrade, "Sec-WebSocket-Protocol: amqp091")...), http.StatusBadRequest, `"amqp091"`},
		"foreign origin":              {"GET", header(append(upgrade, "Sec-WebSocket-Protocol: amqp", "Origin: https://evil.example.com")...), http.StatusForbidden, "amqp.websocket.origins"},
		"an old version of WebSocket": {"GET", header("Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 8", "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==", "Sec-WebSocket-Protocol: amqp"), http.StatusBadRequest, "version"},
		"a POST":                      {"POST", header(append(upgrade, "Sec-WebSocket-Protocol: amqp")...), http.StatusMethodNotAllowed, "GET"},
	} {
		t.Run(name, func(t *testing.T) {
			r, err := http.NewRequest(x.method, s.URL+"/amqp", nil)
			if err != nil {
				t.Fatal(err)
			}
			if x.header != nil {
				r.Header = x.header
			}
			resp, err := s.Client().Do(r)
			if err != nil {
				t.Fatal(err)
			}
			defer resp.Body.Close()
			body, err := io.ReadAll(resp.Body)
			if err != nil || resp.StatusCode != x.status || !strings.Contains(string(body), x.message) {
				t.Errorf("%d %s %v, want %d and %q", resp.StatusCode, body, err, x.status, x.message)
			}
		})
	}
}

func TestClosedListenerRefusesConnections(t *testing.T) {
	l, s := server(t)
	l.Close()
	l.Close()
	if _, err := l.Accept(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("accept: %v", err)
	}
	_, resp, err := websocket.Dial(testContext(t), s.URL, &websocket.DialOptions{Subprotocols: []string{Subprotocol}})
	if err == nil || resp.StatusCode != http.StatusServiceUnavailable {
		t.Errorf("got response %v, want 503", resp)
	}
}

// A client that has not been accepted gets a close frame when the listener closes.
func TestUnacceptedClientGetsACloseFrameWhenTheListenerCloses(t *testing.T) {
	l, s := server(t)
	ws, _, err := websocket.Dial(testContext(t), s.URL, &websocket.DialOptions{Subprotocols: []string{Subprotocol}})
	if err != nil {
		t.Fatal(err)
	}
	defer ws.CloseNow()
	l.Close()
	if _, _, err := ws.Read(testContext(t)); websocket.CloseStatus(err) != websocket.StatusGoingAway {
		t.Errorf("the client got %v", err)
	}
}

func TestSecureConnectionExposesItsTLSState(t *testing.T) {
	l := New(&net.TCPAddr{}, nil)
	s := httptest.NewTLSServer(l)
	defer func() {
		s.Close()
		l.Close()
		l.Wait()
	}()
	ws, _, err := websocket.Dial(testContext(t), s.URL, &websocket.DialOptions{Subprotocols: []string{Subprotocol}, HTTPClient: s.Client()})
	if err != nil {
		t.Fatal(err)
	}
	defer ws.CloseNow()
	nc, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	secure, ok := nc.(interface{ ConnectionState() tls.ConnectionState })
	if !ok || !secure.ConnectionState().HandshakeComplete {
		t.Error("the connection has no TLS state")
	}
}

func TestOrigins(t *testing.T) {
	for _, x := range []struct {
		origins, origin, host string
		ok                    bool
	}{
		{"", "", "node:8672", true},
		{"", "http://node:8672", "node:8672", true},
		{"", "https://NODE:8672", "node:8672", true},
		{"", "http://node:8673", "node:8672", false},
		{"", "http://node", "node:8672", false},
		{"", "null", "node:8672", false},
		{"", "file://", "node:8672", false},
		{"", "http://evil.example.com", "node:8672", false},
		{"app.example.com", "https://app.example.com", "node:8672", true},
		{"app.example.com", "https://app.example.com.evil.com", "node:8672", false},
		{"https://App.example.com", "https://app.example.com", "node:8672", true},
		{"https://app.example.com", "http://app.example.com", "node:8672", false},
		{"a.example.com, *.example.org", "https://x.example.org", "node:8672", true},
		{"a.example.com, *.example.org", "https://example.org", "node:8672", false},
		{"*.example.org", "https://x.example.org:8443", "node:8672", false},
		{"*.example.org:8443", "https://x.example.org:8443", "node:8672", true},
		{"*", "https://x.example.org:8443", "node:8672", true},
		{"*", "null", "node:8672", true},
		{"null", "null", "node:8672", true},
	} {
		o, err := ParseOrigins(x.origins)
		if err != nil {
			t.Fatal(err)
		}
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		r.Host = x.host
		if x.origin != "" {
			r.Header.Set("Origin", x.origin)
		}
		if err := o.check(r); (err == nil) != x.ok {
			t.Errorf("origin %q at %q with %q: %v", x.origin, x.host, x.origins, err)
		}
	}
	for _, bad := range []string{"[", "https://app.example.com/", "app.example.com/page"} {
		if _, err := ParseOrigins(bad); err == nil {
			t.Errorf("ParseOrigins(%q) succeeded", bad)
		}
	}
}
