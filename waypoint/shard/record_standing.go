package shard

import (
	"encoding/binary"
	"fmt"
	"math"
)

// SubscriptionStatus is how a subscription stands with its operator, beyond its limits. The zero Standing is the usual one, and is not kept.
type SubscriptionStatus struct {
	// Paused is the length of a pause in milliseconds: 0 for none, or UntilResumed. PausedAt is the group's elapsed time
	// at its start.
	Paused, PausedAt int64
	// Removed: it was, and may come back; until then nobody gets anything. Version is that of whoever said so last, or took it back.
	Removed bool
	Version uint64
	// AtLimit: that it has reached a limit was told, and that it has left it was not yet.
	AtLimit bool
	// AtAge: that max-age costs it messages was told, and that it no longer does was not yet.
	AtMaxAge bool
}

// UntilResumed is a time that never comes.
const UntilResumed = math.MaxInt64

// What is said: a set, and what follows it in this order. A later version adds to these, and a set with more in it is not understood.
const (
	standingPaused  = 1
	standingVersion = 2
	standingRemoved = 4 // nothing follows
	standingAtLimit = 8 // likewise
	standingAtAge   = 16
	standingKnown   = standingPaused | standingVersion | standingRemoved | standingAtLimit | standingAtAge
)

// AppendStanding appends what Standing reads.
func AppendStanding(b []byte, s SubscriptionStatus) []byte {
	said := uint64(0)
	if s.Paused != 0 {
		said |= standingPaused
	}
	if s.Version != 0 {
		said |= standingVersion
	}
	if s.Removed {
		said |= standingRemoved
	}
	if s.AtLimit {
		said |= standingAtLimit
	}
	if s.AtMaxAge {
		said |= standingAtAge
	}
	b = binary.AppendUvarint(b, said)
	if s.Paused != 0 {
		b = binary.AppendVarint(b, s.Paused)
		b = binary.AppendVarint(b, s.PausedAt)
	}
	if s.Version != 0 {
		b = binary.AppendUvarint(b, s.Version)
	}
	return b
}

// Standing reads a Standing.
func (f *Fields) Standing() (s SubscriptionStatus) {
	said := f.Uint()
	if said&^standingKnown != 0 {
		f.Fail(fmt.Errorf("%w: a standing says %#x", ErrNewerRecord, said))
	}
	if said&standingPaused != 0 {
		s.Paused, s.PausedAt = f.Int(), f.Int()
	}
	if said&standingVersion != 0 {
		s.Version = f.Uint()
	}
	s.Removed, s.AtLimit, s.AtMaxAge = said&standingRemoved != 0, said&standingAtLimit != 0, said&standingAtAge != 0
	return s
}

// StandingRecord is a Standing that is not the usual one.
type StandingRecord struct{ SubscriptionStatus }

// Append appends the record.
func (r *StandingRecord) Append(b []byte) []byte {
	return AppendStanding(appendRecord(b), r.SubscriptionStatus)
}

// Decode reads the record.
func (r *StandingRecord) Decode(b []byte) error {
	f := openRecord(b)
	r.SubscriptionStatus = f.Standing()
	return closeRecord(&f, "standing")
}
