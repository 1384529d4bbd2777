package node

import (
	"maps"
	"net"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
)

func TestEntrance(t *testing.T) {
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
			t.Errorf("advertised as %q, configured as %q, listening at %q: %q, want %q", x.host, x.configured, x.listening, got, x.want)
		}
	}
}

// at is a listener that listens nowhere.
type at struct {
	net.Listener
	address net.TCPAddr
}

func (l *at) Addr() net.Addr { return &l.address }

// What a node says of itself in a cluster of several machines, and of one.
func TestEntranceOfANode(t *testing.T) {
	local := []config.Node{{Name: "a", Router: "127.0.0.1:1"}, {Name: "b", Router: "localhost:2"}}
	apart := []config.Node{{Name: "a", Router: "10.0.0.1:1"}, {Name: "b", Router: "127.0.0.1:1"}}
	for name, x := range map[string]struct {
		nodes             []config.Node
		listen, advertise string
		want              map[string]string
	}{
		"on one machine":               {local, "127.0.0.1:7", "", map[string]string{"amqp": "127.0.0.1:7", "amqps": "127.0.0.1:7", "amqpws": "127.0.0.1:7"}},
		"apart, for its machine":       {apart, "127.0.0.1:7", "", map[string]string{}},
		"apart":                        {apart, "10.0.0.1:7", "", map[string]string{"amqp": "10.0.0.1:7", "amqps": "10.0.0.1:7", "amqpws": "10.0.0.1:7"}},
		"on all addresses":             {apart, "0.0.0.0:7", "", map[string]string{}},
		"on all, and it says which":    {apart, "0.0.0.0:7", "a.example.com:9", map[string]string{"amqp": "a.example.com:9", "amqps": "a.example.com:7", "amqpws": "a.example.com:7"}},
		"through a tunnel, it says so": {apart, "127.0.0.1:7", "127.0.0.1:9", map[string]string{"amqp": "127.0.0.1:9", "amqps": "127.0.0.1:7", "amqpws": "127.0.0.1:7"}},
	} {
		t.Run(name, func(t *testing.T) {
			l := &at{address: net.TCPAddr{Port: 7}}
			n := &Node{cfg: &config.Config{}, clientListener: l, tlsListener: l, webListener: l}
			n.cfg.Cluster.Nodes = x.nodes
			n.cfg.AMQP.Listen, n.cfg.AMQP.TLS.Listen, n.cfg.AMQP.WebSocket.Listen, n.cfg.AMQP.Advertise = x.listen, x.listen, x.listen, x.advertise
			if got := n.advertisedAddresses(); !maps.Equal(got, x.want) {
				t.Errorf("%v, want %v", got, x.want)
			}
		})
	}
}
