package router

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/management"
)

// SetQueueAdmin lets clients manage queues through /management. Without it, their requests get an error. It must be called
// before Run, and not for an edge, which cannot check that a new queue's address has no topic subscribers.
func (r *Router) SetQueueAdmin(queues store.QueueAdmin) {
	r.management = management.NewService(management.Config{
		Node: r.cfg.Node, Queues: queues, CheckNewQueue: r.CheckNewQueue,
		Timeout: r.cfg.outageTimeout, Guard: r.cfg.Guard, Logger: r.cfg.Logger,
	})
}

// CheckNewQueue returns an error if a queue at the address would make the non-durable subscribers of a topic compete.
// An edge cannot check that, and returns nil.
func (r *Router) CheckNewQueue(address string) *amqp.Error {
	return r.fwd.Publishers.CheckNewQueue(address)
}

func (h *clientConn) attachManagement(l endpoint.Link) *amqp.Error {
	if err := h.checkProperties(l.Remote(), "/management"); err != nil {
		return err
	}
	if err := h.management.Attach(h.router.management, l, h.actor(l.Conn())); err != nil {
		return err
	}
	h.claimName(l)
	return nil
}
