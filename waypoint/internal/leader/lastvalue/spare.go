package lastvalue

import "github.com/posthouse/posthouse/waypoint/internal/shard"

// This file keeps a frequently updated key from starving (G14). A last-value subscription keeps only the newest message for each
// key: an update drops the key's older message, and joins the end of the backlog. A slow consumer might therefore never reach a
// key that keeps changing.
//
// So once a key has missed its turn, the next update spares the older message: that message is flagged as superseded, but stays
// in place and may still be sent, as if the consumer had prefetched it. A key has missed its turn if, while the key waited, the
// subscription sent as many other messages as the backlog holds. For example, with a backlog of 100 messages, a key has missed
// its turn once 100 other messages have been sent.
//
// The update cannot simply take the older message's place, because that would break the order of messages (G3).

// Sent records that a subscription has sent a message, so that mustSpare can tell how many messages were sent while a key waited.
// A message counts only if its seq is the highest sent so far, so redeliveries do not count.
func (t *Table) Sent(sub, seq uint64) {
	if x := t.bySub[sub]; x != nil && seq > x.highestSent {
		x.highestSent = seq
		x.turn++
	}
}

// mustSpare reports whether m must be spared now that an update for its key has arrived. m was the key's newest message until
// then.
func (x *index) mustSpare(cur *shard.Cursor, m entry) bool {
	// The key has missed its turn if m is still unsent, although a whole backlog's worth of messages has been sent since the key
	// began to wait. Without any holder (a link that may have deliveries in flight), there is no consumer to spare m for.
	hasMissedTurn := m.From > x.highestSent && uint64(x.turn-m.waitsSince) >= cur.Backlog.Messages
	if !hasMissedTurn || len(cur.Holders) == 0 {
		return false
	}
	// Spare only if the backlog is at most half of its limits. One Raft command may spare a message for every key, which doubles
	// the backlog, and exceeding a limit could evict the newest value of some key.
	limits := cur.SizeLimits()
	return fitsTwice(cur.Backlog.Messages, limits.MaxMessages) && fitsTwice(cur.Backlog.Bytes, limits.MaxBytes)
}

// fitsTwice reports whether size is at most half of limit. A limit of 0 means none.
func fitsTwice(size, limit uint64) bool { return limit == 0 || size <= limit/2 }

// maySend reports whether a message that is flagged as superseded may still be sent. That is true only for a spared message, and
// only until a later message has been sent. The later message may be the update, and an older value must never follow a newer
// value.
func (x *index) maySend(m entry) bool { return m.isSpared && m.From > x.highestSent }
