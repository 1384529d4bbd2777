package node

import (
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"testing"
	"time"
)

func dialFrom(t *testing.T, source, address string) net.Conn {
	t.Helper()
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(source)}}
	c, err := dialer.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	c.SetDeadline(time.Now().Add(time.Minute))
	return c
}

func TestG15ProxyHeaderIsReadOnlyFromTrustedProxies(t *testing.T) {
	const (
		proxy = "127.0.0.2"
		v1    = "PROXY TCP4 192.0.2.7 192.0.2.1 1234 5672\r\n"
		v2    = "\r\n\r\n\x00\r\nQUIT\n"
	)
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer tcp.Close()
	s := newSocketPools(descriptorBudget{clientHandshakes: 4}, slog.New(slog.DiscardHandler))
	l := pooledListener{Listener: tcp, pools: s, pool: &s.clientHandshakes, proxies: []netip.Prefix{netip.MustParsePrefix(proxy + "/32")}}
	for _, x := range []struct{ name, from, sent, wantHost, wantData string }{
		{"version 1", proxy, v1 + "AMQP", "192.0.2.7", "AMQP"},
		{"version 2", proxy, v2 + "\x21\x11\x00\x0c\xc0\x00\x02\x07\xc0\x00\x02\x01\x04\xd2\x16\x28AMQP", "192.0.2.7", "AMQP"},
		{"the proxy's own connection", proxy, v2 + "\x20\x00\x00\x00AMQP", proxy, "AMQP"},
		{"a second header", proxy, "PROXY UNKNOWN\r\n" + v1, proxy, v1},
		{"no header", proxy, "AMQP", proxy, ""},
		{"an untrusted peer", "127.0.0.3", v1, "127.0.0.3", v1},
	} {
		peer := dialFrom(t, x.from, tcp.Addr().String())
		c, err := l.Accept() // while the peer is still silent
		if err != nil {
			t.Fatal(err)
		}
		io.WriteString(peer, x.sent)
		peer.Close()
		host, _, _ := net.SplitHostPort(c.RemoteAddr().String())
		if data, _ := io.ReadAll(c); host != x.wantHost || string(data) != x.wantData {
			t.Errorf("%s: got %q from %s, want %q from %s", x.name, data, host, x.wantData, x.wantHost)
		}
		if c.LocalAddr().String() != tcp.Addr().String() {
			t.Errorf("%s: the local address became %s", x.name, c.LocalAddr())
		}
		c.Close()
	}
}

func TestHealthCheckOfAProxyMayHaveAHeader(t *testing.T) {
	const (
		local = "\r\n\r\n\x00\r\nQUIT\n\x20\x00\x00\x00"
		check = "GET /readyz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"
	)
	n := start(t, "--metrics.listen", "127.0.0.1:0", "--amqp.trusted-proxies", "127.0.0.2", "--admin.trusted-proxies", "127.0.0.3")
	for _, x := range []struct {
		from, header string
		want         int
	}{
		{"127.0.0.2", local, http.StatusOK},
		{"127.0.0.2", "", http.StatusOK},
		{"127.0.0.3", "PROXY TCP4 192.0.2.7 192.0.2.1 1234 9672\r\n", http.StatusOK},
		{"127.0.0.4", local, http.StatusBadRequest},
	} {
		if got := statusOf(t, x.from, n.metricsListener, x.header+check); got != x.want {
			t.Errorf("from %s with the header %q: got status %d, want %d", x.from, x.header, got, x.want)
		}
	}
}
