package clients

import (
	"cmp"
	"context"
	"net"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/bridge"
	"github.com/posthouse/posthouse/router/internal/forward/table"
)

// This file connects bridges to the router. A bridge carries out a broker rule, with which an operator has messages moved to or
// from an external broker. To the router, a bridge is an in-process client with all permissions.
//
// If a broker rule has the mode model.BrokerWaypoint, the messages of its address take a detour through the broker:
//
//	publishers → address → bridge → broker → bridge → model.WaypointOutput(address) → consumers
//
// Such an address is called a waypoint address (unrelated to the waypoint that stores messages). Only interior routers
// distinguish the address from its output. An edge router treats the address like any balanced address (each message goes to one
// consumer), and forwards all links on the address to its interior router.

// BridgeHost returns the interface through which bridges use the router.
func (srv *Server) BridgeHost() bridge.Router { return bridgeHost{srv} }

type bridgeHost struct{ *Server }

func (srv bridgeHost) Formation() string { return srv.cfg.Guard.Formation() }

func (srv bridgeHost) HasReceiver(b *model.Bridge) bool {
	return srv.fwd.Publishers.HasReceiver(bridgeTarget(b))
}

func (srv bridgeHost) Waiting(b *model.Bridge) (n int) {
	if x := anycast.At(srv.fwd.Table.Find(bridgeTarget(b))); x != nil {
		n, _ = x.Backlog()
	}
	return n
}

func (srv bridgeHost) IsTopic(b *model.Bridge) bool {
	return srv.store.Distribution(bridgeTarget(b)) == store.Multicast
}

// Serve serves a bridge's connection. Draining the node disconnects ordinary clients, but not a bridge. A bridge runs on the node
// that leads its shard, and moves to another node only when the leadership moves.
func (srv bridgeHost) Serve(nc net.Conn, b *model.Bridge) {
	cfg := srv.EndpointConfig()
	cfg.IdleTimeout = -1
	cfg.Authenticate = &endpoint.Authentication{
		AllowNoSASL: true, Check: func(_, _, _ string) (string, error) { return cmp.Or(b.Rule.Owner, model.BridgeUser), nil },
	}
	h := srv.newClientConn()
	h.bridge = b
	_ = endpoint.Accept(bridgeConn{nc}, cfg, h).Run(context.Background()) // the bridge reports the error
}

// bridgeConn is the router's end of a bridge's connection.
type bridgeConn struct{ net.Conn }

// bridgeTarget returns the address to which a bridge from a broker publishes.
func bridgeTarget(b *model.Bridge) string {
	if b.Rule.Mode == model.BrokerWaypoint {
		return model.WaypointOutput(b.Rule.Address)
	}
	return b.Rule.Address
}

// consumerAddress returns the address at which this connection's non-durable receivers really subscribe. For a waypoint address,
// clients get the broker's output.
func (h *clientConn) consumerAddress(address string) string {
	if h.bridge == nil && h.server.isWaypoint(address) {
		return model.WaypointOutput(address)
	}
	return address
}

func (srv *Server) isWaypoint(address string) bool {
	return srv.uplink == nil && srv.store.Brokered(address) == model.BrokerWaypoint
}

// detachIfWaypointChanged detaches the receivers of an address that has become, or is no longer, a waypoint address.
func (srv *Server) detachIfWaypointChanged(a *table.Address) {
	address, isOutput := model.CutWaypointOutput(a.Name)
	if isOutput == srv.isWaypoint(address) {
		return
	}
	for _, s := range a.Targets().Subscribers {
		if _, isBridge := s.Link.Conn().NetConn().(bridgeConn); !isBridge {
			s.Link.ForceDetach(errWaypointChanged(address))
		}
	}
}

func errWaypointChanged(address string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondDetachForced, "the broker rules of %q have changed; attach again", address)
}
