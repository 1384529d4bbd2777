package lastvalue

import "github.com/posthouse/posthouse/waypoint/internal/shard"

// An update joins the end of the backlog, so a slow consumer might never reach a key that keeps changing (G14). Once a key
// has missed its turn, its next update therefore spares the older message. That message is flagged, but stays in its place
// as if the consumer had prefetched it.
//
// The rejected design was to give the update the place of the older message. That would break the order of messages (G3).

// Sent records that a subscription has sent a message.
func (t *Table) Sent(sub, seq uint64) {
	if x := t.bySub[sub]; x != nil && seq > x.highestSent {
		x.highestSent = seq
		x.turn++
	}
}

// mustSpare reports whether an update spares m, the newest message of its key.
func (x *index) mustSpare(cur *shard.Cursor, m entry) bool {
	// With its original place, the key would have been sent by now.
	hasMissedTurn := m.From > x.highestSent && uint64(x.turn-m.waitsSince) >= cur.Backlog.Messages
	if !hasMissedTurn || len(cur.Holders) == 0 {
		return false
	}
	// A batch may spare one message for each key, and those must not push out any newest value.
	limits := cur.SizeLimits()
	return fitsTwice(cur.Backlog.Messages, limits.MaxMessages) && fitsTwice(cur.Backlog.Bytes, limits.MaxBytes)
}

// fitsTwice reports whether size is at most half of limit. A limit of 0 means none.
func fitsTwice(size, limit uint64) bool { return limit == 0 || size <= limit/2 }

// maySend reports whether a flagged message may still be sent. It must not follow a later message, which may be its update.
func (x *index) maySend(m entry) bool { return m.isSpared && m.From > x.highestSent }
