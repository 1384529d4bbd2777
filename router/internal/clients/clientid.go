package clients

import (
	"context"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/peering"
)

// Symbols and values from OASIS, "Enforcing Connection Uniqueness 1.0", which JMS uses for client IDs.
const (
	capabilitySoleConnection amqp.Symbol = "sole-connection-for-container"
	propEnforcementPolicy    amqp.Symbol = "sole-connection-enforcement-policy"
	propDetectionPolicy      amqp.Symbol = "sole-connection-detection-policy"
	infoEnforcement          amqp.Symbol = "sole-connection-enforcement"

	refuseNew     uint32 = 0
	closeExisting uint32 = 1
	detectWeakly  uint32 = 1 // With weak detection, two connections conflict only if both desire capabilitySoleConnection.
)

// soleConnection is a client connection that must be the only connection with its container-id. It implements peering.Holder.
type soleConnection struct {
	conn    *endpoint.Conn
	ids     *peering.ClientIDs
	id      peering.ClientID
	timeout time.Duration // how long Probe waits for the client to show that it is alive
}

// claimClientID reserves the container-id of a connection that desires capabilitySoleConnection, and returns nil for any other
// connection. It must be called from Handler.Opened.
//
// If the ID is taken, the connection that holds the ID may be closing, or its host or node may have died. Before refusing the new
// connection, claimClientID therefore waits a little longer than it takes to detect a dead holder: 4/3 of Config.PeerIdleTimeout,
// or 4 s by default. Blocking is harmless, because the new connection has nothing else to do yet.
func (srv *Server) claimClientID(c *endpoint.Conn, open *amqp.Open) (*soleConnection, *amqp.Error) {
	if !slices.Contains(open.DesiredCapabilities, capabilitySoleConnection) {
		return nil, nil
	}
	if c.IsClosing() {
		// Do not claim the ID for a closing connection. The client may already have reconnected to another node, and this late
		// claim would close the new connection.
		return nil, amqp.Errorf(amqp.ErrCondConnectionForced, "the client closed the connection before its open was handled")
	}
	policy := open.Properties[propEnforcementPolicy]
	inForce := map[amqp.Symbol]any{propDetectionPolicy: detectWeakly}
	if policy == closeExisting {
		inForce[propEnforcementPolicy] = closeExisting // if the router's open omits this, the client must assume refuseNew
	}
	c.ExtendOpen(inForce, capabilitySoleConnection)
	s := &soleConnection{conn: c, ids: srv.peers.ClientIDs, id: peering.NewClientID(naming.UserOf(c), open.ContainerID),
		timeout: srv.cfg.PeerIdleTimeout}
	switch policy {
	case closeExisting:
		s.ids.ForceAcquire(s.id, s)
	case nil, refuseNew:
		ctx, cancel := context.WithTimeout(context.Background(), s.timeout*4/3)
		defer cancel()
		if !s.ids.Acquire(ctx, s.id, s) {
			return nil, errInvalidOpen("container-id",
				"container-id (client ID) %.100q is in use by another connection; close that one, or choose another ID", open.ContainerID)
		}
	default:
		return nil, errInvalidOpen(propEnforcementPolicy,
			"open property %s is %.40v; want the uint 0 (refuse-connection) or 1 (close-existing)", propEnforcementPolicy, policy)
	}
	return s, nil
}

func errInvalidOpen(field amqp.Symbol, format string, args ...any) *amqp.Error {
	err := amqp.Errorf(amqp.ErrCondInvalidField, format, args...)
	err.Info = map[amqp.Symbol]any{"invalid-field": field}
	return err
}

// release frees the ID of a connection that has ended. s may be nil.
func (s *soleConnection) release() {
	if s != nil {
		s.ids.Release(s.id, s)
	}
}

// Probe checks that the client is still alive, because another connection wants its ID. It implements peering.Holder.
func (s *soleConnection) Probe() { s.conn.Probe(s.timeout) }

// Displace closes the connection, because a later connection has taken its ID. It implements peering.Holder.
func (s *soleConnection) Displace() {
	err := amqp.Errorf(amqp.ErrCondResourceLocked, "a later connection has the same container-id (client ID)")
	err.Info = map[amqp.Symbol]any{infoEnforcement: true}
	s.conn.Close(err)
}
