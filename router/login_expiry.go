package router

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/router/endpoint"
)

const (
	// expirySpread keeps clients whose tokens expire together from reconnecting together. It only ever delays the close:
	// a client that is closed early would present the same token again.
	expirySpread = time.Minute
	// maxExpiryDrain bounds how long unfinished work keeps an expired login alive, whatever Config.Drain is.
	maxExpiryDrain = time.Minute
)

// closeAtExpiry arranges that a connection whose token has expired finishes its work, as in a drain, and is closed.
// The caller must call stop when the connection has ended.
func (h *clientConn) closeAtExpiry(c *endpoint.Conn) (stop func()) {
	if h.login == nil || h.login.Actor().Via != auth.ViaAMQP {
		return func() {} // an edge, a bridge, or the console, whose sessions have their own lifetime
	}
	lifetime, expires := h.login.Lifetime()
	if !expires {
		return func() {}
	}
	open, closed := context.WithCancel(context.Background())
	timer := time.AfterFunc(lifetime+rand.N(expirySpread), func() {
		h.router.cfg.Guard.Note(h.actor(c), "closing a connection whose token has expired")
		h.work.finishAlone(open, min(h.router.cfg.Drain, maxExpiryDrain))
		// Clients reconnect after this condition, but not after unauthorized-access.
		c.Close(amqp.Errorf(amqp.ErrCondConnectionForced, "the token has expired; connect again with a new one"))
	})
	return func() {
		timer.Stop()
		closed()
	}
}
