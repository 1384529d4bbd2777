package shard

import "fmt"

// Overhead is what a message counts beyond its payload: roughly what its key and record take. It is part of
// the meaning of every total that is kept, and never changes.
const Overhead = 64

// MessageBytes is what a message with a payload of that many bytes counts towards every total and limit.
func MessageBytes(payload int) uint64 { return uint64(payload) + Overhead }

// Totals counts messages, and their bytes as MessageBytes says. A topic's totals only grow, so what lies
// between two positions is the difference of their totals.
type Totals struct {
	Messages uint64
	Bytes    uint64
}

// Add returns t + u.
func (t Totals) Add(u Totals) Totals {
	return Totals{t.Messages + u.Messages, t.Bytes + u.Bytes}
}

// Sub returns t - u. The caller knows that u is not beyond t (Holds).
func (t Totals) Sub(u Totals) Totals {
	return Totals{t.Messages - u.Messages, t.Bytes - u.Bytes}
}

// Covers says whether u is not beyond t, and so may be subtracted.
func (t Totals) Covers(u Totals) bool { return u.Messages <= t.Messages && u.Bytes <= t.Bytes }

func (t Totals) String() string { return fmt.Sprintf("%d/%dB", t.Messages, t.Bytes) }
