package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/management"
)

// SetQueueAdmin sets the implementation that serves /management. If queues is nil, requests get an error. SetQueueAdmin must be
// called before Start.
func (srv *Server) SetQueueAdmin(queues store.QueueAdmin) {
	srv.management = management.NewService(management.Config{
		Node: srv.cfg.Node, VirtualHost: srv.cfg.VirtualHost, Queues: queues, CheckNewQueue: srv.fwd.Publishers.CheckNewQueue,
		Timeout: srv.cfg.OutageTimeout, Guard: srv.cfg.Guard, Logger: srv.cfg.Logger,
	})
}

func (h *clientConn) attachManagement(l endpoint.Link) *amqp.Error {
	if err := h.checkProperties(l.Remote(), "/management"); err != nil {
		return err
	}
	if err := h.management.Attach(h.server.management, l, h.actor(l.Conn())); err != nil {
		return err
	}
	h.claimName(l)
	return nil
}
