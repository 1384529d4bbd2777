package edge

import (
	"strconv"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// Lifetimes of temporary addresses across an uplink (3.5.10 to 3.5.13). One publisher link to the interior router
// represents all links that local clients have to another router's address. In the other direction, the interior router
// represents all links elsewhere to an address of this edge.

// SetTemporaryLinked keeps a link to the interior router attached for as long as local clients have links to another router's
// temporary address.
func (u *Uplink) SetTemporaryLinked(_, address string, linked bool) (localEdge bool) {
	up := u.lockPublisher(address)
	defer up.mu.Unlock()
	up.pinned = linked
	up.attachLocked(up.lastUsed)
	if !linked {
		up.lastUsed = time.Time{} // expire at the next tick
	}
	return false
}

// isAddressGone reports whether a detach error says that the address does not exist.
func isAddressGone(err *amqp.Error) bool {
	return err != nil && (err.Condition == amqp.ErrCondNotFound || err.Condition == amqp.ErrCondResourceDeleted)
}

// key names the interior router in temporary.Registry. Each connection has its own, because during a switch both
// report links.
func (uc *uplinkConn) key() string { return strconv.FormatUint(uc.number, 10) }

// TemporaryDeleted implements forward.Upstream. connKey is a uplinkConn.key. If that connection is not active yet, the
// update is sent when it is.
func (u *Uplink) TemporaryDeleted(connKey, address string) {
	u.mu.Lock()
	if gone := u.deletedUpdates[connKey]; gone != nil { // otherwise the connection has closed
		gone[address] = true
	}
	u.mu.Unlock()
	u.flush(nil)
}
