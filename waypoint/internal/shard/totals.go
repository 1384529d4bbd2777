package shard

import "fmt"

// Overhead is the number of bytes that are counted for a message in addition to the message's length. It is roughly the size of
// the key and the record. The value must never change, because stored totals include it.
const Overhead = 64

// MessageBytes returns the bytes that a message of the given length counts toward totals and limits.
func MessageBytes(payload int) uint64 { return uint64(payload) + Overhead }

// Totals counts messages and their MessageBytes. Each Position in a feed (a log of messages) has the totals of everything
// appended up to that point. These totals only grow, so the size of a range of messages is the difference between the totals at
// its ends.
type Totals struct {
	Messages uint64
	Bytes    uint64
}

// Add returns t + u.
func (t Totals) Add(u Totals) Totals {
	return Totals{t.Messages + u.Messages, t.Bytes + u.Bytes}
}

// Sub returns t - u. Neither count of u may exceed the same count of t.
func (t Totals) Sub(u Totals) Totals {
	return Totals{t.Messages - u.Messages, t.Bytes - u.Bytes}
}

// Covers reports whether both counts of t are at least those of u.
func (t Totals) Covers(u Totals) bool { return u.Messages <= t.Messages && u.Bytes <= t.Bytes }

func (t Totals) String() string { return fmt.Sprintf("%d/%dB", t.Messages, t.Bytes) }
