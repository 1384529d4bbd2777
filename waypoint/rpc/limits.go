package rpc

import (
	"fmt"
	"slices"
	"strconv"
)

// Overflow says what happens when a subscription reaches a limit.
type Overflow uint8

// Numbers are part of the format.
const (
	OverflowDefault    Overflow = 0 // not said
	OverflowDropOldest Overflow = 1
	OverflowReject     Overflow = 2
	OverflowDropNewest Overflow = 3
	OverflowSuspend    Overflow = 4
)

var overflowNames = [...]string{"", "drop-oldest", "reject", "drop-newest", "suspend"}

func (o Overflow) String() string {
	if int(o) < len(overflowNames) {
		return overflowNames[o]
	}
	return "overflow-" + strconv.Itoa(int(o))
}

// ParseOverflow reads the name of an overflow policy.
func ParseOverflow(s string) (Overflow, error) {
	for i, name := range overflowNames {
		if i > 0 && name == s {
			return Overflow(i), nil
		}
	}
	return 0, fmt.Errorf("overflow %q: must be drop-oldest, drop-newest, suspend or reject", s)
}

// overflows lists what can be said.
func overflows() (list []Overflow) {
	for i := 1; i < len(overflowNames); i++ {
		list = append(list, Overflow(i))
	}
	return list
}

// OverflowNames lists the names of overflow policies.
func OverflowNames() []string { return slices.Clone(overflowNames[1:]) }

// MarshalText gives the name.
func (o Overflow) MarshalText() ([]byte, error) { return []byte(o.String()), nil }

// UnmarshalText reads the name.
func (o *Overflow) UnmarshalText(b []byte) (err error) {
	if len(b) == 0 {
		*o = OverflowDefault
		return nil
	}
	*o, err = ParseOverflow(string(b))
	return err
}

// Unlimited is a limit that the operator took away. A limit of 0 means: not said, the policy's default.
const Unlimited uint64 = 1<<64 - 1

// Limits bound a subscription's backlog, and what becomes of its deliveries. In a request, 0 means not said; where limits are told, all are set.
type Limits struct {
	MaxMessages uint64   `json:"max_messages,omitempty"`
	MaxBytes    uint64   `json:"max_bytes,omitempty"`
	MaxAgeMS    uint64   `json:"max_age_ms,omitempty"`
	MaxInFlight uint64   `json:"max_in_flight,omitempty"`
	Overflow    Overflow `json:"overflow,omitempty"`

	MaxDeliveries  uint64 `json:"max_deliveries,omitempty"`   // failed ones, after which a message is given up
	AckTimeoutMS   uint64 `json:"ack_timeout_ms,omitempty"`   // for which a delivery may be unsettled before it is taken back
	ExpiresAfterMS uint64 `json:"expires_after_ms,omitempty"` // without a link, after which the subscription is removed
}

func (l Limits) appendTo(b []byte) []byte {
	b = appendUint(b, l.MaxMessages)
	b = appendUint(b, l.MaxBytes)
	b = appendUint(b, l.MaxAgeMS)
	b = appendUint(b, l.MaxInFlight)
	return append(b, byte(l.Overflow))
}

func (l *Limits) decode(r *reader) {
	l.MaxMessages = r.uint()
	l.MaxBytes = r.uint()
	l.MaxAgeMS = r.uint()
	l.MaxInFlight = r.uint()
	l.Overflow = Overflow(r.byte())
}

// appendLater and decodeLater are for the limits that came after the others: they stand at the end of a message, where an older reader skips
// them and an older writer has none.
func (l Limits) appendLater(b []byte) []byte {
	return appendUint(appendUint(appendUint(b, l.MaxDeliveries), l.AckTimeoutMS), l.ExpiresAfterMS)
}

func (l *Limits) decodeLater(r *reader) {
	if len(r.b) > 0 {
		l.MaxDeliveries, l.AckTimeoutMS, l.ExpiresAfterMS = r.uint(), r.uint(), r.uint()
	}
}
