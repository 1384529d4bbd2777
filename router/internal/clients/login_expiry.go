package clients

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
)

const (
	// expirySpread is the maximum random delay before an expired login is closed, so that clients whose tokens expire together do
	// not all reconnect together. The close never precedes the expiry, because the client would then reconnect with the same
	// token.
	expirySpread = time.Minute
	// maxExpiryDrain bounds how long unfinished work keeps an expired login alive, regardless of Config.Drain.
	maxExpiryDrain = time.Minute
	// maxRetiredKeyDrain replaces maxExpiryDrain when the issuer has retired (withdrawn) the token's signing key. It is shorter,
	// because the key may have been stolen.
	maxRetiredKeyDrain = 10 * time.Second
)

// loginExpiry controls the end of a connection that has logged in with a token.
type loginExpiry struct {
	onKeyRetired func() // starts the drain and close, unless already started; does not block
	stop         func() // must be called when the connection has ended
}

// closeAtExpiry starts a timer for the expiry of the connection's token. The connection then finishes its work, as in a drain,
// and is closed. The result is nil if the login does not expire.
func (h *clientConn) closeAtExpiry(c *endpoint.Conn) *loginExpiry {
	if h.login == nil || h.login.Actor().Via != auth.ViaAMQP {
		return nil // an edge, a bridge, or the console, whose sessions have their own lifetime
	}
	lifetime, expires := h.login.Lifetime()
	if !expires {
		return nil
	}
	open, closed := context.WithCancel(context.Background())
	finishAndClose := func(limit time.Duration, reason string) {
		h.server.cfg.Guard.Note(h.actor(c), "closing a connection whose token "+reason)
		h.work.drainConnection(open, min(h.server.cfg.Drain, limit))
		// Clients reconnect after connection:forced, but not after unauthorized-access.
		c.Close(amqp.Errorf(amqp.ErrCondConnectionForced, "the token %s; connect again with a new one", reason))
	}
	timer := time.AfterFunc(lifetime+rand.N(expirySpread), func() { finishAndClose(maxExpiryDrain, "has expired") })
	return &loginExpiry{
		onKeyRetired: func() {
			if timer.Stop() {
				go finishAndClose(maxRetiredKeyDrain, "has a retired signing key")
			}
		},
		stop: func() {
			timer.Stop()
			closed()
		},
	}
}
