package node

import (
	"maps"
	"net"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
)

func TestAdvertisedAddress(t *testing.T) {
	for _, x := range []struct{ host, configured, listening, want string }{
		{"", "0.0.0.0:5672", "[::]:5672", ""},
		{"", ":5672", "[::]:5672", ""},
		{"", "[::]:5672", "[::]:5672", ""},
		{"", "127.0.0.1:0", "127.0.0.1:4711", "127.0.0.1:4711"},
		{"", "a.example.com:5671", "10.0.0.1:5671", "a.example.com:5671"},
		{"", "[::1]:5672", "[::1]:5672", "[::1]:5672"},
		{"a.example.com", "0.0.0.0:5671", "[::]:5671", "a.example.com:5671"},
		{"a.example.com", "10.0.0.1:5671", "10.0.0.1:5671", "a.example.com:5671"},
	} {
		if got := advertisedAddress(x.host, x.configured, x.listening); got != x.want {
			t.Errorf("advertised as %q, configured as %q, listening at %q: got %q, want %q", x.host, x.configured, x.listening, got, x.want)
		}
	}
}

// fakeListener only has an address.
type fakeListener struct {
	net.Listener
	address net.TCPAddr
}

func (l *fakeListener) Addr() net.Addr { return &l.address }

// Loopback addresses are advertised only if all nodes share a machine, or amqp.advertise names one.
func TestOnlyReachableAddressesAreAdvertised(t *testing.T) {
	local := []config.Node{{Name: "a", Router: "127.0.0.1:1"}, {Name: "b", Router: "localhost:2"}}
	distributed := []config.Node{{Name: "a", Router: "10.0.0.1:1"}, {Name: "b", Router: "127.0.0.1:1"}}
	for name, x := range map[string]struct {
		nodes             []config.Node
		listen, advertise string
		want              map[string]string
	}{
		"on one machine": {local, "127.0.0.1:7",
			"",
			map[string]string{"amqp": "127.0.0.1:7", "amqps": "127.0.0.1:7", "amqpws": "127.0.0.1:7"}},
		"loopback, several machines": {distributed, "127.0.0.1:7", "", map[string]string{}},
		"several machines": {distributed, "10.0.0.1:7",
			"",
			map[string]string{"amqp": "10.0.0.1:7", "amqps": "10.0.0.1:7", "amqpws": "10.0.0.1:7"}},
		"wildcard": {distributed, "0.0.0.0:7", "", map[string]string{}},
		"wildcard with advertise": {distributed, "0.0.0.0:7",
			"a.example.com:9",
			map[string]string{"amqp": "a.example.com:9", "amqps": "a.example.com:7", "amqpws": "a.example.com:7"}},
		"only TLS beyond loopback": {distributed, "127.0.0.1:7", "a.example.com:9",
			map[string]string{"amqps": "a.example.com:7", "amqpws": "a.example.com:7"}},
		"advertised loopback tunnel": {distributed, "127.0.0.1:7",
			"127.0.0.1:9",
			map[string]string{"amqp": "127.0.0.1:9", "amqps": "127.0.0.1:7", "amqpws": "127.0.0.1:7"}},
	} {
		t.Run(name, func(t *testing.T) {
			l := &fakeListener{address: net.TCPAddr{Port: 7}}
			n := &Node{cfg: &config.Config{}, clientListener: l, tlsListener: l, webListener: l}
			n.cfg.Cluster.Nodes = x.nodes
			n.cfg.AMQP.Listen, n.cfg.AMQP.TLS.Listen, n.cfg.AMQP.WebSocket.Listen, n.cfg.AMQP.Advertise = x.listen,
				x.listen,
				x.listen, x.advertise
			if got := n.advertisedAddresses(); !maps.Equal(got, x.want) {
				t.Errorf("got %v, want %v", got, x.want)
			}
		})
	}
}

func TestConsoleURL(t *testing.T) {
	for _, tc := range []struct {
		listen string
		certs  *certs.Set
		want   string
	}{
		{"127.0.0.1:0", nil, "http://127.0.0.1:7/console/"},
		{"0.0.0.0:7", nil, "http://localhost:7/console/"},
		{"a.example.com:7", new(certs.Set), "https://a.example.com:7/console/"},
	} {
		n := &Node{cfg: &config.Config{}, adminListener: &fakeListener{address: net.TCPAddr{Port: 7}}, adminCerts: tc.certs}
		n.cfg.Admin.Listen = tc.listen
		if got := n.consoleURL(); got != tc.want {
			t.Errorf("listening at %s: got %q, want %q", tc.listen, got, tc.want)
		}
	}
}
