package model

import (
	"encoding/binary"
	"errors"
)

// Stamp is the metadata that accompanies each message that a forwarding rule sends to another cluster. The rule's bridge reads
// the messages from a subscription at the source cluster, and that subscription creates the stamps. The receiving cluster uses
// the stamp to store the message once and in order, and to report the subscription's drops. router/internal/bridge/DESIGN.md
// describes the protocol.
type Stamp struct {
	Subscription uint64 // the ID of the source subscription
	// Generation increases with each seek of the subscription, and each recovery of its cluster. Values of Number are comparable
	// only within one generation.
	Generation uint64
	// Number counts the subscription's messages consecutively, from 1. Number is 0 in a notice, which is a stamp without a
	// message.
	Number uint64
	// After is the Checksum of an earlier message to the same address that must be published first, or 0. The bridge sets After.
	After uint64
	// Link increases whenever a bridge attaches to the subscription, so that the receiving cluster can refuse a late message from
	// an earlier link.
	Link uint64
	// Takeover is the value that Link had when the site (the cluster that runs the rule) last attached with a different
	// installation ID than before. That happens if the site was reinstalled, or if a second site uses the same name. Takeover is
	// 0 if that has never happened.
	Takeover uint64
	// Floor is the Number up to which all messages have permanently left the backlog.
	Floor uint64
	// Size is the size of the stored message in bytes.
	Size uint64
	// Checksum identifies the message. Number cannot serve that purpose, because a rolled-back or cloned source reuses numbers.
	Checksum uint64
	// Unsettled is the number of messages that have been sent and have no committed outcome. These messages are resent after a
	// crash, so Unsettled tells the receiving cluster how many checksums to remember.
	Unsettled uint64

	Drops Drops
}

// IsNotice reports whether the stamp is a notice: a stamp without a message, which only reports the subscription's state.
func (s *Stamp) IsNotice() bool { return s.Number == 0 }

// Drops are the running totals of the messages that a subscription will never forward.
type Drops struct {
	Own      uint64 // dropped by the subscription itself
	Upstream uint64 // dropped by clusters that forward to the source cluster (CauseUpstream)
	Unknown  uint64 // Unknown increases when an unknown number of messages may be missing. The value has no other meaning.
}

// Exceeds reports whether any total in d is higher than in known, which holds the totals that were already reported to a cluster.
func (d Drops) Exceeds(known Drops) bool {
	return d.Own > known.Own || d.Upstream > known.Upstream || d.Unknown > known.Unknown
}

// Origin describes the source of a forwarded message. The Stamp arrives with the message, and the receiving router fills in the
// other fields.
type Origin struct {
	Stamp
	// Source identifies the combination of the source subscription, the source cluster and the forwarding user.
	Source Digest
	// Backlog lets the receiving cluster detect that the source subscription or the source cluster was replaced: Source then
	// changes, but Backlog stays the same. Backlog is set only in a notice.
	Backlog Digest
	// Patterns match the addresses that the rule covers and that the rule's user has permission to forward to.
	Patterns []string
	// ReverseBacklogs names the subscriptions that forward in the opposite direction. These subscriptions skip the message, so
	// that the message does not return to its source.
	ReverseBacklogs []string
}

// Bytes returns the approximate size of o in memory, which exceeds the encoded size. o may be nil.
func (o *Origin) Bytes() int {
	if o == nil {
		return 0
	}
	const structBytes, stringBytes = 192, 16
	n := structBytes
	for _, list := range [...][]string{o.Patterns, o.ReverseBacklogs} {
		for _, s := range list {
			n += stringBytes + len(s)
		}
	}
	return n
}

// MaxStampValue bounds each field of a Stamp except Subscription, so that arithmetic on the fields cannot overflow.
const MaxStampValue = 1 << 62

var errInvalidStamp = errors.New("the stamp of a forwarded message is invalid")

func (s *Stamp) counters() [12]*uint64 {
	return [...]*uint64{
		&s.Generation, &s.Number, &s.After, &s.Floor, &s.Size, &s.Drops.Own, &s.Drops.Upstream, &s.Drops.Unknown, &s.Checksum, &s.Unsettled,
		&s.Link, &s.Takeover,
	}
}

// Append appends the encoding of s to b. Clusters of different versions exchange stamps, so add new fields at the end.
func (s *Stamp) Append(b []byte) []byte {
	b = binary.AppendUvarint(b, s.Subscription)
	for _, counter := range s.counters() {
		b = binary.AppendUvarint(b, *counter)
	}
	return b
}

// ParseStamp is the inverse of Stamp.Append. It ignores trailing bytes.
func ParseStamp(b []byte) (s Stamp, err error) {
	var n int
	if s.Subscription, n = binary.Uvarint(b); n <= 0 {
		return s, errInvalidStamp
	}
	for _, counter := range s.counters() {
		b = b[n:]
		if *counter, n = binary.Uvarint(b); n <= 0 || *counter > MaxStampValue {
			return s, errInvalidStamp
		}
	}
	return s, nil
}
