package clients

import (
	"context"
	"net"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/edgeserver"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// ServeClient serves a client's connection until the connection ends. scheme is the listener's URL scheme, such as SchemeAMQP.
func (srv *Server) ServeClient(ctx context.Context, nc net.Conn, scheme string) {
	h := srv.newClientConn()
	connCtx, done, refusal := srv.drainer.add(ctx, &h.work)
	if refusal == nil {
		defer done()
		// A starting router must first hear from its cluster. Wait for that before the handshake, because the SASL mechanisms to
		// offer depend on whether the cluster has users.
		srv.policyGate.wait(connCtx)
	}
	login := srv.cfg.Guard.LoginContext(srv.cfg.LoginContext(ctx, nc), auth.ViaAMQP, nc.RemoteAddr().String())
	cfg := srv.EndpointConfig()
	cfg.WidenWindow = true
	cfg.SessionWindow = maxClientWindowFrames
	// A silent client whose host still responds may be busy with a long job, so it gets more time: 150 s by default (G16).
	cfg.BusyTimeout = cfg.IdleTimeout * 5 / 2
	cfg.Authenticate, cfg.TLS, cfg.Properties = srv.authentication(login), srv.cfg.ClientTLS, srv.openProperties(scheme)
	cfg.OfferedCapabilities = []amqp.Symbol{capabilityRelay, capabilitySharedSubs, capabilityDelay}
	if srv.uplink == nil {
		cfg.OfferedCapabilities = append(cfg.OfferedCapabilities, wire.CapabilityForward)
	}
	if local, ok := nc.(localConn); ok {
		login, cfg.Authenticate, cfg.TLS = local.login, local.authentication(), nil
	}
	if scheme == SchemeWebSocket {
		cfg.TLS = nil // AMQP WebSocket Binding, section 5: TLS is only allowed below HTTP
	}
	if refusal != nil {
		srv.refuseConnection(ctx, nc, cfg, refusedStopping, refusal)
		return
	}
	if srv.ledger.Total(account.Connections) >= uint64(srv.cfg.MaxConnections) {
		srv.refuseConnection(connCtx, nc, cfg, refusedConnections, srv.errTooManyConnections())
		return
	}
	h.login = login
	conn := endpoint.Accept(nc, cfg, h)
	switch err := conn.Run(connCtx); {
	case endpoint.IsUnresponsive(err):
		srv.cfg.Logger.Warn("closed the connection of a client that was silent or did not read; its unacknowledged messages return. "+
			"If a long job blocked it, run jobs outside the connection's thread, or raise amqp.idle-timeout",
			"user", naming.UserOf(conn), "container", conn.Remote().ContainerID, "remote", nc.RemoteAddr().String(), "error", err)
	case err != nil:
		srv.cfg.Logger.Debug("client connection ended", "remote", nc.RemoteAddr().String(), "error", err)
	}
}

// EndpointConfig returns the limits of a connection to a client or a broker.
func (srv *Server) EndpointConfig() endpoint.Config {
	return endpoint.Config{
		ContainerID: srv.cfg.Node, MaxFrameSize: srv.cfg.MaxFrameSize, ChannelMax: srv.cfg.ChannelMax, HandleMax: srv.cfg.HandleMax,
		MaxMessageSize: uint64(srv.cfg.MaxMessageSize), WindowBytes: clientWindow,
		StreamThreshold: srv.cfg.StreamThreshold, StreamReadAhead: srv.cfg.StreamReadAhead, TransactionReadAhead: srv.fwd.Publishers.MaxPostingBytes(),
		IdleTimeout: srv.cfg.IdleTimeout, MaxLinks: int(srv.cfg.HandleMax) + 1, Budget: srv.fwd.Budget, RequestCost: srv.requestCost(),
	}
}

// clientWindow is a client's session window in bytes, which bounds what the client may still send after being throttled. A busy
// session may get a larger window while memory is free (see endpoint.Config.WidenWindow).
const clientWindow = 1 << 20

// maxClientWindowFrames bounds a client's session window in frames. With the default maximum sizes, the largest message fits: 256
// MiB takes 4,096 frames of 64 KiB.
const maxClientWindowFrames = 4200

// ServeEdge serves the connection of an edge router until the connection ends. At shutdown, an edge gets time to finish its
// work, as a client does (see drainer).
func (srv *Server) ServeEdge(ctx context.Context, nc net.Conn) {
	h := srv.newClientConn()
	h.work.isEdge = true
	drain, done, refusal := srv.drainer.add(ctx, &h.work)
	if refusal != nil {
		srv.edges.Refuse(ctx, nc, refusingHandler{err: refusal}) // the edge then tries another interior router
		return
	}
	defer done()
	srv.policyGate.wait(drain) // the edge tries other interior routers meanwhile
	srv.edges.Serve(ctx, drain, nc, func(conn *edgeserver.Conn) endpoint.Handler {
		h.edge = conn
		return h
	})
}
