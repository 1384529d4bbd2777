package edge

import (
	"strconv"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// A temporary address, such as a reply queue, can be set to live for as long as it has links (AMQP 3.5.10 to 3.5.13). So the
// router that owns the address must learn of links at other routers. An edge takes part in both directions:
//
//   - If this edge's clients have links to another router's temporary address, the edge keeps one publisher link to that address
//     attached at its interior router, on behalf of all those clients.
//   - If this edge owns the address, the interior router tells the edge whether any other router has links to the address.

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

// key identifies this connection to temporary.Registry, which records under the key the links that the interior router reports.
// Each connection has its own key, because the old and the new connection both report links while the edge switches routers.
func (uc *uplinkConn) key() string { return strconv.FormatUint(uc.number, 10) }

// TemporaryDeleted implements forward.Upstream. It reports the deletion of one of the edge's temporary addresses on the
// connection whose uplinkConn.key is connKey. If that connection is not active yet, the report is sent on activation.
func (u *Uplink) TemporaryDeleted(connKey, address string) {
	u.mu.Lock()
	if gone := u.deletedUpdates[connKey]; gone != nil { // a closed connection has no entry, and needs no report
		gone[address] = true
	}
	u.mu.Unlock()
	u.flush(nil)
}
