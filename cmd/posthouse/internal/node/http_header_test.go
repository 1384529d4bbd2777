package node

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestG07HeaderLinesAreBounded(t *testing.T) {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, err := io.ReadAll(r.Body); err != nil {
			t.Error(err)
		}
	}))
	server.Listener = httpListener{server.Listener}
	server.Config.ConnState = trackHeader
	server.Start()
	defer server.Close()
	post := func(headerLines int, value string) int {
		r, _ := http.NewRequest(http.MethodPost, server.URL, strings.NewReader(strings.Repeat("\n", 10_000)))
		for i := range headerLines {
			r.Header.Set(fmt.Sprint("h", i), value)
		}
		response, err := server.Client().Do(r)
		if err != nil {
			return 0 // the server may close the connection while the client writes
		}
		defer response.Body.Close()
		return response.StatusCode
	}
	for range 3 { // on one connection
		if status := post(maxHeaderItems-10, ""); status != http.StatusOK {
			t.Errorf("a short header got status %d", status)
		}
	}
	if post(1, strings.Repeat("name,", 3000)) == http.StatusOK {
		t.Error("a list of 3,000 names was accepted")
	}
	if post(2000, "") == http.StatusOK {
		t.Error("a header of 2,000 lines was accepted")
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
