package edge

import (
	"strconv"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// The lifetimes of temporary addresses, where edges are in between (3.5.10 to 3.5.13). For links that clients of an edge have to an address elsewhere stands one of the edge's own to the node above.
// And for links elsewhere to an address of an edge stands the node above, which others tell of theirs as they tell any node of links to its own addresses.

// SetTemporaryLinked keeps a link to the interior router attached for as long as local clients have links to another router's
// temporary address.
func (u *Uplink) SetTemporaryLinked(_, address string, linked bool) (localEdge bool) {
	for !u.publisher(address).setPinned(linked) {
	}
	return false
}

func (w *uplinkPublisher) setPinned(begin bool) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed {
		return false
	}
	now := time.Now()
	w.pinned = begin
	if w.lastUsed = now; !begin {
		w.lastUsed = time.Time{} // it is not needed any longer
	}
	w.attachLocked(now)
	return true
}

// isGone says that there is no such address any more, in a detach of the node above.
func isGone(err *amqp.Error) bool {
	return err != nil && (err.Condition == amqp.ErrCondNotFound || err.Condition == amqp.ErrCondResourceDeleted)
}

// key is the node above among those that have links to an address of an edge. It is each connection's own: while the edge moves both tell of links.
func (a *uplinkConn) key() string { return strconv.FormatUint(a.number, 10) }

// TemporaryDeleted tells a node above that an address of this edge has ended, to which it knew of links elsewhere (temporaries.gone). One whose connection is not in use yet hears it then.
func (u *Uplink) TemporaryDeleted(above, address string) {
	u.mu.Lock()
	if gone := u.deletedUpdates[above]; gone != nil { // else the connection is closed
		gone[address] = true
	}
	u.mu.Unlock()
	u.flush(nil)
}
