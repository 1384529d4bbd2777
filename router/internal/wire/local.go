package wire

import (
	"crypto/tls"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Each node of a network has a connection to each other one, dials it by itself, and sends on those that it has dialled. Where they are no neighbours the connection
// goes through the nodes between (carriers.go), and nothing here knows the difference.
// On such a connection a node has links named for what they carry.
const (
	LinkControl  = "posthouse.control"  // what the node wants and serves: control messages
	LinkWaypoint = "posthouse.waypoint" // bodies between waypoints
	LinkDirect   = "posthouse.direct"   // copies of direct messages; there are two more of these (urgency.go)
	LinkStream   = "posthouse.stream"   // copies of large ones, one at a time; there are more of these, each in a session of its own
)

// Properties of the open frame between nodes.
const (
	PropCluster amqp.Symbol = "posthouse:cluster"
	PropNode    amqp.Symbol = "posthouse:node"
	PropVersion amqp.Symbol = "posthouse:mesh-version"
	PropStart   amqp.Symbol = "posthouse:start" // when the node was started: of two with one name it is not the same
)

const ProtocolVersion = 6

// InboundCredit is what each link from another node is given, and given again as soon as a message is in: what
// waits for slow clients waits in their windows and not in this link, so that no address holds up another.
const InboundCredit = 4096

// Local describes this router to the routers that it connects to. It is immutable.
type Local struct {
	Node    string
	Cluster string
	// Start is when the router started, in Unix microseconds. It tells apart two routers that have the same name.
	Start uint64
	// MaxClientMessage is the largest message that a client may send, in bytes.
	MaxClientMessage int64
	// StreamThreshold is the size in bytes above which a client's message is forwarded while it arrives.
	StreamThreshold int64
	// IdleTimeout is how long another router may be silent before it counts as down.
	IdleTimeout time.Duration
	Budget      *endpoint.Budget
	Logger      *slog.Logger
}

// sessionWindowBytes bounds the bytes that may still arrive after a session between routers is throttled. It is larger than a
// client's window because messages share it and the round trip may be long.
const sessionWindowBytes = 4 << 20

// PeerConfig returns the configuration of a connection between two interior routers.
func (l *Local) PeerConfig() endpoint.Config {
	return endpoint.Config{
		ContainerID: l.Node, MaxFrameSize: 256 << 10, SessionWindow: 1 << 14, WindowBytes: sessionWindowBytes,
		MaxMessageSize: l.MaxMessageSize(), IdleTimeout: l.IdleTimeout, HandshakeTimeout: l.IdleTimeout, Budget: l.Budget, Internal: true,
		Properties: map[amqp.Symbol]any{PropCluster: l.Cluster, PropNode: l.Node, PropVersion: uint32(ProtocolVersion), PropStart: l.Start},
	}
}

// EdgeConfig returns the configuration of either end of a connection between an edge and an interior router.
func (l *Local) EdgeConfig() endpoint.Config {
	cfg := l.PeerConfig()
	// The connection carries clients' publishes, so it is subject to the same backpressure as a client's.
	cfg.Internal, cfg.StreamThreshold = false, l.StreamThreshold
	cfg.ChannelMax, cfg.HandleMax, cfg.MaxLinks, cfg.MaxAttachBytes = 65535, 65535, 1<<17, 64<<20
	cfg.MaxRefusedLinks = 2 * MaxPendingAttaches // the refused links of one burst may not be detached yet when the next burst arrives
	return cfg
}

// MaxMessageSize returns the largest message between routers, in bytes: a client's message plus the routers' annotations,
// and at least enough for any waypoint packet.
func (l *Local) MaxMessageSize() uint64 {
	return uint64(max(l.MaxClientMessage, 16<<20)) + 64<<10
}

// CheckOpen reads the other end's name, or why it can't be one of ours.
func (l *Local) CheckOpen(remote *amqp.Open) (name string, err *amqp.Error) {
	cluster, _ := remote.Properties[PropCluster].(string)
	name, _ = remote.Properties[PropNode].(string)
	version, _ := remote.Properties[PropVersion].(uint32)
	switch {
	case name == "":
		return "", amqp.Errorf(amqp.ErrCondNotAllowed, "this port is for the nodes of cluster %q; clients connect to another", l.Cluster)
	case cluster != l.Cluster:
		return "", amqp.Errorf(amqp.ErrCondNotAllowed, "node %q is of cluster %q, this one is of %q", name, cluster, l.Cluster)
	case version != ProtocolVersion:
		return "", amqp.Errorf(amqp.ErrCondNotImplemented, "node %q speaks version %d between nodes, this one %d", name, version, ProtocolVersion)
	}
	return name, nil
}

// VerifyName checks that who has shown a certificate calls itself by a name in it.
func VerifyName(nc net.Conn, node string) error {
	for {
		if s, ok := nc.(interface{ ConnectionState() tls.ConnectionState }); ok {
			if shown := s.ConnectionState().PeerCertificates; len(shown) > 0 {
				return shown[0].VerifyHostname(node)
			}
			return nil
		}
		outer, ok := nc.(interface{ NetConn() net.Conn })
		if !ok {
			return nil
		}
		nc = outer.NetConn()
	}
}

// DuplicateNameHint ends what is said about it.
const DuplicateNameHint = "names must be unique in a network: give one of them another name (node), and start it again"

// DuplicateNameTimeout is how long a node may have connections from two of its starts, and an edge be below two nodes. One that moves, or whose connection is lost without a word, is so for a few seconds.
const DuplicateNameTimeout = 15 * time.Second

// LogLimiter suppresses a repeated log message, such as the refusal of a router that keeps reconnecting.
type LogLimiter struct {
	mu   sync.Mutex
	last string
	at   time.Time
}

// Allow reports whether text should be logged: it differs from the previous message, or that one is a minute old.
func (l *LogLimiter) Allow(text string, now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if text == l.last && now.Sub(l.at) < time.Minute {
		return false
	}
	l.last, l.at = text, now
	return true
}
