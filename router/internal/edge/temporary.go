package edge

import (
	"strconv"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// The lifetime of a temporary address depends on the links to the address (3.5.10 to 3.5.13), so those links must be tracked
// across the uplink. One publisher link to the interior router represents all links that local clients have to another router's
// temporary address. In the other direction, the interior router represents all remote links to a temporary address of this edge.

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

// key returns the name of the interior router in temporary.Registry. Each connection has a different key, because during a switch
// both connections report links.
func (uc *uplinkConn) key() string { return strconv.FormatUint(uc.number, 10) }

// TemporaryDeleted implements forward.Upstream. connKey is an uplinkConn.key. If that connection is not active yet, the update is
// sent on activation.
func (u *Uplink) TemporaryDeleted(connKey, address string) {
	u.mu.Lock()
	if gone := u.deletedUpdates[connKey]; gone != nil { // otherwise the connection has closed
		gone[address] = true
	}
	u.mu.Unlock()
	u.flush(nil)
}
