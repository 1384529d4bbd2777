package lastvalue

import "github.com/posthouse/posthouse/waypoint/internal/shard"

// An update joins the end of the backlog, so a slow consumer might never reach a key that keeps changing (G14). Once a key has
// missed its turn, the next update therefore spares the older message. The spared message is flagged, but stays in place as if
// the consumer had prefetched it. For example, with a backlog of 100 messages, a key has missed its turn if the subscription has
// sent 100 other messages since the key began to wait.
//
// Putting the update in the older message's place was rejected, because that would break the order of messages (G3).

// Sent records that a subscription has sent a message.
func (t *Table) Sent(sub, seq uint64) {
	if x := t.bySub[sub]; x != nil && seq > x.highestSent {
		x.highestSent = seq
		x.turn++
	}
}

// mustSpare reports whether an update spares m, the newest message of its key.
func (x *index) mustSpare(cur *shard.Cursor, m entry) bool {
	// If the key had kept its original place in the backlog, the key would have been sent by now.
	hasMissedTurn := m.From > x.highestSent && uint64(x.turn-m.waitsSince) >= cur.Backlog.Messages
	if !hasMissedTurn || len(cur.Holders) == 0 {
		return false
	}
	// A batch may spare one message per key, which can double the backlog. The spared messages must not evict any newest value.
	limits := cur.SizeLimits()
	return fitsTwice(cur.Backlog.Messages, limits.MaxMessages) && fitsTwice(cur.Backlog.Bytes, limits.MaxBytes)
}

// fitsTwice reports whether size is at most half of limit. A limit of 0 means none.
func fitsTwice(size, limit uint64) bool { return limit == 0 || size <= limit/2 }

// maySend reports whether a flagged message may still be sent. A spared message must not be sent after a later message, which may
// be the update.
func (x *index) maySend(m entry) bool { return m.isSpared && m.From > x.highestSent }
