package model

import (
	"encoding/binary"
	"errors"
)

// Stamp is what a subscription says about a message that a forwarding rule takes from it. With it the other cluster
// stores the message once and in order, and reports what the subscription has dropped. router/internal/bridge/DESIGN.md
// describes the protocol.
type Stamp struct {
	Subscription uint64 // its ID
	// Generation rises with each seek and recovery. Numbers of different generations cannot be compared.
	Generation uint64
	// Number counts the subscription's messages, without holes. It is 0 in a notice, and otherwise at least 1.
	Number uint64
	// After is the Checksum of the message of the same address that must be published first, or 0. The bridge sets it.
	After uint64
	// Link rises whenever a bridge attaches to the subscription.
	Link uint64
	// Takeover is the last Link that came from another installation of the site than the one before it, or 0.
	Takeover uint64
	// Floor is the Number up to which all messages have left the backlog for good.
	Floor uint64
	// Size is the size of the stored message in bytes.
	Size uint64
	// Checksum identifies the message. Its Number cannot, because a rolled-back or cloned source uses that again.
	Checksum uint64
	// Unsettled is how many messages are sent and have no committed outcome. After a crash they are sent again.
	Unsettled uint64

	Drops Drops
}

// IsNotice reports whether the stamp belongs to no message, and only reports the state of its subscription.
func (s *Stamp) IsNotice() bool { return s.Number == 0 }

// Drops are the running totals of the messages that a subscription will never forward.
type Drops struct {
	Own      uint64 // dropped by the subscription itself
	Upstream uint64 // reported to it with CauseUpstream
	Unknown  uint64 // rises when an unknown number may be missing; the value has no other meaning
}

// Exceeds reports whether d has news for a cluster that has been told of known.
func (d Drops) Exceeds(known Drops) bool {
	return d.Own > known.Own || d.Upstream > known.Upstream || d.Unknown > known.Unknown
}

// Origin says where a forwarded message comes from. The router that receives the message adds to its Stamp.
type Origin struct {
	Stamp
	// Source identifies the subscription, its cluster and the user who forwards from it.
	Source Digest
	// Backlog is like Source, but stays the same if the subscription or its cluster is replaced. Only a notice has it.
	Backlog Digest
	// Patterns cover the addresses of the rule to which its user may forward.
	Patterns []string
	// ReverseBacklogs names the subscriptions that forward to where the message comes from, and will therefore skip it.
	ReverseBacklogs []string
}

// Bytes returns the approximate memory of o, which is more than its encoding takes. o may be nil.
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

// MaxStampValue bounds each field of a Stamp except Subscription, so that no sum overflows.
const MaxStampValue = 1 << 62

var errInvalidStamp = errors.New("the stamp of a forwarded message is invalid")

func (s *Stamp) counters() [12]*uint64 {
	return [...]*uint64{
		&s.Generation, &s.Number, &s.After, &s.Floor, &s.Size, &s.Drops.Own, &s.Drops.Upstream, &s.Drops.Unknown, &s.Checksum, &s.Unsettled,
		&s.Link, &s.Takeover,
	}
}

// Append appends the encoding of s. Clusters of different versions exchange it, so new fields go at the end.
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
