package wire

import (
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Names of the links between routers.
const (
	LinkControl  = "posthouse.control"  // control messages
	LinkWaypoint = "posthouse.waypoint" // packets between waypoints; the link of a Raft group adds a suffix
	LinkDirect   = "posthouse.direct"   // direct messages of normal priority; other priorities add a suffix
	LinkStream   = "posthouse.stream"   // streamed messages; several links, each in its own session
)

// PropFormation is the property of the open frame in which a router sends its cluster's unique ID (auth.Guard.Formation) to a
// client. A bridge (a router's own connection to another cluster or to an external broker) uses the ID to detect that it has
// connected to its own cluster. The name in PropCluster cannot show that, because most clusters keep the default name.
const PropFormation amqp.Symbol = "posthouse:formation"

// Properties of the open frame between routers.
const (
	PropCluster amqp.Symbol = "posthouse:cluster"
	PropNode    amqp.Symbol = "posthouse:node"
	PropStart   amqp.Symbol = "posthouse:start" // when the router started, in Unix microseconds
)

// InboundCredit is the credit of a link from another router. The credit is replenished as soon as a message arrives. Messages for
// a slow client wait in that client's buffer and not on the link, so that one address cannot block another.
const InboundCredit = 4096

// Local describes this router to the routers that it connects to. It is immutable.
type Local struct {
	Node    string
	Cluster string
	// Start is when the router started, in Unix microseconds. Start distinguishes two routers that have the same name.
	Start uint64
	// MaxClientMessage is the largest message that a client may send, in bytes.
	MaxClientMessage int64
	// StreamThreshold is the size in bytes above which a client's message is forwarded in parts.
	StreamThreshold int64
	// StreamReadAhead is how many bytes of a large message a router collects before it starts to forward the message in parts
	// (endpoint.Config.StreamReadAhead). It applies between routers too, because the link to another router may be as slow as a
	// link to a client.
	StreamReadAhead int64
	// IdleTimeout is how long another router may be silent before it counts as down.
	IdleTimeout time.Duration
	Budget      *endpoint.Budget
	Guard       *auth.Guard
	Logger      *slog.Logger
}

// sessionWindowBytes is the incoming window of an AMQP session between routers: about how many bytes may arrive after the
// receiving router stops extending the window. It is larger than a client's window because many messages share it and the round
// trip may be long.
const sessionWindowBytes = 4 << 20

const maxFrameSize = 256 << 10

// PeerConfig returns the configuration of a connection between two interior routers.
func (l *Local) PeerConfig() endpoint.Config {
	return endpoint.Config{
		ContainerID: l.Node, MaxFrameSize: maxFrameSize, SessionWindow: 1 << 14, WindowBytes: sessionWindowBytes,
		MaxMessageSize: l.MaxMessageSize(), IdleTimeout: l.IdleTimeout, HandshakeTimeout: l.IdleTimeout, Budget: l.Budget, Internal: true,
		// A message that fits into StreamReadAhead at the publisher's router is collected whole there, and later routers should
		// not forward it in parts either. The message arrives here slightly larger, because it is prefixed with a Label, so add a
		// margin.
		StreamReadAhead: l.StreamReadAhead + maxFrameSize,
		Properties:      WithVersions(map[amqp.Symbol]any{PropCluster: l.Cluster, PropNode: l.Node, PropStart: l.Start}),
	}
}

// EdgeConfig returns the configuration of either end of a connection between an edge and an interior router.
func (l *Local) EdgeConfig() endpoint.Config {
	cfg := l.PeerConfig()
	// An edge's connection carries clients' publishes, so its reader must pause when memory is short. But a pause stops all the
	// edge's clients at once. Setting Trunk delays the pause until the memory budget is exhausted.
	cfg.Trunk = true
	cfg.Internal = false
	cfg.StreamThreshold = l.StreamThreshold
	cfg.ChannelMax = 65535
	cfg.HandleMax = 65535
	cfg.MaxLinks = 1 << 17
	// Set no effective limit on the memory of attach frames for the whole connection, because one user could use it up for all
	// others. Each user's account limits that user's attaches instead.
	cfg.MaxAttachBytes = 1 << 40
	// A refused link counts toward MaxRefusedLinks until the other end detaches it. An edge may have MaxPendingAttaches attaches
	// outstanding. All of them may be refused, and as many new attaches may arrive before the detaches do, so allow twice that
	// number.
	cfg.MaxRefusedLinks = 2 * MaxPendingAttaches
	return cfg
}

// MaxMessageSize returns the maximum size of a message between routers, in bytes. The size allows for a client's message plus a
// label or annotations, and for any waypoint packet.
func (l *Local) MaxMessageSize() uint64 {
	return uint64(max(l.MaxClientMessage, 16<<20)) + 64<<10
}

// CheckOpen returns the name of the router that sent an open frame, or an error if the sender is not a compatible router of this
// cluster.
func (l *Local) CheckOpen(remote *amqp.Open) (name string, err *amqp.Error) {
	cluster, _ := remote.Properties[PropCluster].(string)
	name, _ = remote.Properties[PropNode].(string)
	switch {
	case name == "":
		return "", amqp.Errorf(amqp.ErrCondNotAllowed,
			"this port is for the nodes of cluster %q; clients must use the client port", l.Cluster)
	case cluster != l.Cluster:
		return "", amqp.Errorf(amqp.ErrCondNotAllowed,
			"node %q belongs to cluster %q, but this node belongs to %q", name, cluster, l.Cluster)
	}
	if _, err := Negotiate(remote); err != nil {
		return "", amqp.Errorf(amqp.ErrCondNotImplemented, "nodes %q and %q are incompatible: %v", l.Node, name, err)
	}
	return name, nil
}

// VerifyName checks that node is exactly one of the DNS names in the peer's TLS certificate. The usual host name matching is too
// lax, because it ignores case and a final dot. With a certificate for "Edge1", a peer could claim to be "edge1", and get that
// router's grant (its permissions; see auth.Grant). VerifyName accepts a connection without a certificate.
func VerifyName(nc net.Conn, node string) error {
	// The TLS connection may be inside other net.Conn wrappers, so unwrap nc until the TLS layer appears.
	for {
		if s, ok := nc.(interface{ ConnectionState() tls.ConnectionState }); ok {
			if certs := s.ConnectionState().PeerCertificates; len(certs) > 0 && !slices.Contains(certs[0].DNSNames, node) {
				return fmt.Errorf("the certificate is valid for %q, not %.100q", strings.Join(certs[0].DNSNames, ", "), node)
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

// CheckGrant returns an error unless the named router may join the network in the role that it asks for, interior router or edge.
// The router must have proved its name on nc. A refusal is counted and logged.
func (l *Local) CheckGrant(nc net.Conn, name string, interior bool) *amqp.Error {
	err := l.Guard.Admit(name, interior)
	if err == nil {
		return nil
	}
	l.Guard.LoginFailed(auth.Actor{Via: auth.ViaRouter, Router: name, Remote: nc.RemoteAddr().String()}, err)
	return Unauthorized(err)
}

// Unauthorized converts the error of a permission check into an amqp:unauthorized-access error.
func Unauthorized(err error) *amqp.Error {
	return &amqp.Error{Condition: amqp.ErrCondUnauthorizedAccess, Description: err.Error()}
}

// DuplicateNameHint ends every message about two routers with the same name.
const DuplicateNameHint = "names must be unique in a network: rename one of them (setting node) and restart it"

// DuplicateNameTimeout is how long a name may appear to belong to two routers before the conflict is reported. A restart or a
// failover looks like a conflict for a few seconds, until the old connection times out.
const DuplicateNameTimeout = 15 * time.Second
