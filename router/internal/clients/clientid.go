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
	detectWeakly  uint32 = 1 // only connections that desire the capability conflict
)

// soleConnection is a client connection that must be the only one of its container. It implements peering.Holder.
type soleConnection struct {
	conn    *endpoint.Conn
	ids     *peering.ClientIDs
	id      peering.ClientID
	timeout time.Duration // of a probe
}

// claimClientID reserves the container-id of a connection that asks for it, and otherwise returns nil. It must be
// called from Handler.Opened.
//
// If the ID is taken, its holder may be closing, or have died with its host or its node. So claimClientID blocks the
// connection, which has nothing else to do yet, for a little longer than it takes to detect that.
func (srv *Server) claimClientID(c *endpoint.Conn, open *amqp.Open) (*soleConnection, *amqp.Error) {
	if !slices.Contains(open.DesiredCapabilities, capabilitySoleConnection) {
		return nil, nil
	}
	if c.IsClosing() {
		// The client may have connected to another node since, and this later claim would close that connection.
		return nil, amqp.Errorf(amqp.ErrCondConnectionForced, "the client closed the connection before its open was handled")
	}
	policy := open.Properties[propEnforcementPolicy]
	inForce := map[amqp.Symbol]any{propDetectionPolicy: detectWeakly}
	if policy == closeExisting {
		inForce[propEnforcementPolicy] = closeExisting // without the property, the client must assume refuse-connection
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

// Probe implements peering.Holder.
func (s *soleConnection) Probe() { s.conn.Probe(s.timeout) }

// Displace implements peering.Holder.
func (s *soleConnection) Displace() {
	err := amqp.Errorf(amqp.ErrCondResourceLocked, "a later connection has the same container-id (client ID)")
	err.Info = map[amqp.Symbol]any{infoEnforcement: true}
	s.conn.Close(err)
}
