package model

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

// Unlimited is the value of a limit that has been turned off explicitly. The text form is "none".
const Unlimited uint64 = math.MaxUint64

// Off is the value of keep-dropped or keep-dropped-bytes that keeps nothing, and of an on/off limit (a Switch) that is turned
// off. Off is 1 because 0 means unset.
const Off uint64 = 1

// On is the value of a Switch that is turned on. The opposite is Off.
const On uint64 = 2

// Limits bounds a subscription's backlog and deliveries.
//
// A zero field is unset, and takes its value from the next source in the order of precedence: operator, client, policy, built-in
// default. Unlimited is an explicit value, so it overrides the later sources. Code that enforces a limit treats both zero and
// Unlimited as "no bound"; see Enforced.
type Limits struct {
	MaxMessages    uint64
	MaxBytes       uint64
	MaxAgeMS       uint64
	MaxInFlight    uint64
	MaxDeliveries  uint64
	AckTimeoutMS   uint64
	ExpiresAfterMS uint64
	Overflow       Overflow

	RedeliveryDelayMS    uint64
	MaxRedeliveryDelayMS uint64
	MaxActiveConsumers   uint64

	// KeepDroppedMS and KeepDroppedBytes bound the dropped messages that are kept for redelivery; see KeepsDropped.
	KeepDroppedMS    uint64
	KeepDroppedBytes uint64

	// LastValue and PriorityDelivery are switches, whose values are On and Off.
	LastValue        uint64
	PriorityDelivery uint64

	// fastFirstRetry means that the first retry is fast, and RedeliveryDelayMS applies only from the second failure on. The flag
	// is part of the built-in default for a subscription with max-deliveries, and cannot be requested.
	fastFirstRetry bool
}

const dayMS = 24 * 60 * 60 * 1000

// The built-in redelivery delays. Retries normally start at fastRetryDelayMS. A subscription with max-deliveries backs off from
// limitedDelayMS to maxLimitedDelayMS instead, because fast retries would use up all delivery attempts during a short outage.
const (
	fastRetryDelayMS  = 10
	limitedDelayMS    = 1000
	maxLimitedDelayMS = 60_000
)

// limitFields describes every numeric field of Limits.
//
// Every limit that can drop a message is Unlimited by default (G19); builtin.go has the exceptions.
var limitFields = []LimitField{
	{
		Name: "max-messages", number: 1, Unit: Count, Default: Unlimited, Cap: Unlimited,
		Usage: "maximum number of waiting messages; with overflow reject, in-flight messages count too",
		At:    func(l *Limits) *uint64 { return &l.MaxMessages },
	},
	{
		Name: "max-bytes", number: 2, Unit: Bytes, Default: Unlimited, Cap: Unlimited,
		Usage: "maximum size of the backlog",
		At:    func(l *Limits) *uint64 { return &l.MaxBytes },
	},
	{
		Name: "max-age", number: 3, Unit: Millis, Default: Unlimited, Cap: Unlimited,
		Usage: "retention period: maximum age of a message in the backlog",
		At:    func(l *Limits) *uint64 { return &l.MaxAgeMS },
	},
	{
		Name: "max-in-flight", number: 4, Unit: Count, Default: 1000, Cap: 10_000, onlyAffectsTiming: true,
		Usage: "maximum unacknowledged deliveries per consumer",
		At:    func(l *Limits) *uint64 { return &l.MaxInFlight },
	},
	{
		Name: "max-deliveries", number: 6, Unit: Count, Default: Unlimited, Cap: Unlimited,
		Usage: "failed deliveries after which a message is dropped or dead-lettered",
		At:    func(l *Limits) *uint64 { return &l.MaxDeliveries },
	},
	{
		Name: "ack-timeout", number: 7, Unit: Millis, Default: Unlimited, Cap: Unlimited,
		Usage: "time that a consumer has to acknowledge a message before redelivery",
		At:    func(l *Limits) *uint64 { return &l.AckTimeoutMS },
	},
	{
		Name: "redelivery-delay", number: 140, Unit: Millis, Default: fastRetryDelayMS, Cap: Unlimited, onlyAffectsTiming: true,
		Usage: "backoff after a failed delivery, which doubles with each failure",
		At:    func(l *Limits) *uint64 { return &l.RedeliveryDelayMS },
	},
	{
		Name: "max-redelivery-delay", number: 141, Unit: Millis, Default: 5000, Cap: Unlimited, onlyAffectsTiming: true,
		Usage: "longest backoff, at which redelivery-delay stops doubling",
		At:    func(l *Limits) *uint64 { return &l.MaxRedeliveryDelayMS },
	},
	{
		Name: "max-active-consumers", number: 130, Unit: Count, Default: Unlimited, Cap: Unlimited, onlyAffectsTiming: true,
		Usage: "number of consumers that get messages while the others stand by",
		At:    func(l *Limits) *uint64 { return &l.MaxActiveConsumers },
	},
	{
		Name: "keep-dropped", number: 150, Unit: Millis, Default: 4 * dayMS, Cap: 7 * dayMS, HasOff: true,
		Usage: "how long dropped messages stay recoverable",
		At:    func(l *Limits) *uint64 { return &l.KeepDroppedMS },
	},
	{
		Name: "keep-dropped-bytes", number: 151, Unit: Bytes, Default: 128 << 20, Cap: 10 << 30, HasOff: true,
		Usage: "maximum size of the recoverable dropped messages",
		At:    func(l *Limits) *uint64 { return &l.KeepDroppedBytes },
	},
	{
		Name: "last-value", number: 160, Unit: Switch, Default: Off, HasOff: true,
		Usage: "keep only the newest message for each key",
		At:    func(l *Limits) *uint64 { return &l.LastValue },
	},
	{
		Name: "priority-delivery", number: 161, Unit: Switch, Default: Off, HasOff: true, onlyAffectsTiming: true,
		Usage: "deliver messages with a higher priority first",
		At:    func(l *Limits) *uint64 { return &l.PriorityDelivery },
	},
	{
		Name: "expires-after", number: 8, Unit: Millis, Default: Unlimited, Cap: Unlimited,
		Usage: "time without a subscriber before automatic deletion",
		At:    func(l *Limits) *uint64 { return &l.ExpiresAfterMS },
	},
}

// The field numbers, in the binary encoding, of the members that limitFields does not describe.
const (
	overflowNumber       = 5
	fastFirstRetryNumber = 142
)

// LimitField describes one numeric member of Limits.
type LimitField struct {
	Name    string // Name is used in configuration, manifests and flags. The link property is "posthouse:" followed by Name.
	Usage   string // one line of help text
	Unit    Unit
	Default uint64 // applies if no policy sets a default
	Cap     uint64 // the highest value a client may request if no policy sets a cap; see HasCap
	HasOff  bool   // the limit can be Off, and cannot be Unlimited
	At      func(*Limits) *uint64

	number            protowire.Number // the field number in the binary encoding; never reuse a number
	onlyAffectsTiming bool             // the limit only affects the timing of deliveries, and never drops or fails a message
}

// LimitFields returns the table of numeric limits. The caller must not modify the table.
func LimitFields() []LimitField { return limitFields }

// HasCap reports whether a policy can cap the limit. A Switch has a default but no cap, because a cap of "on" would be mistaken
// for turning the switch on.
func (f *LimitField) HasCap() bool { return f.Unit != Switch }

// Keyword returns the word that the limit accepts in place of a quantity: "off" if HasOff is set, and otherwise "none".
func (f *LimitField) Keyword() string {
	if f.HasOff {
		return "off"
	}
	return "none"
}

// Set parses text, which is a positive quantity or the Keyword, and stores the value in l.
func (f *LimitField) Set(l *Limits, text string) error {
	if f.Unit == Switch {
		return f.Unit.parseLimit(f.At(l), text, false)
	}
	if f.HasOff {
		if text == "off" {
			*f.At(l) = Off
			return nil
		}
		if n, err := f.Unit.Parse(text); text == "none" || (err == nil && n == 0) {
			return fmt.Errorf("%q could mean nothing or no limit; use off to keep nothing, or a value such as %s", text, f.Format(f.Default))
		}
	}
	return f.Unit.parseLimit(f.At(l), text, true)
}

// Get returns the limit in the form that Set parses, or "" if the limit is unset.
func (f *LimitField) Get(l *Limits) string { return f.Format(*f.At(l)) }

// Format is like Get, but formats the value n instead of a field of Limits.
func (f *LimitField) Format(n uint64) string {
	if f.HasOff && n == Off {
		return "off"
	}
	return f.Unit.FormatLimit(n)
}

// IsStricter reports whether the value a restricts a subscription more than b. Neither may be unset.
func (f *LimitField) IsStricter(a, b uint64) bool {
	if f.Unit == Switch {
		return a == On && b != On
	}
	return a < b
}

// JSONName returns the limit's name in the admin API, which is Name in camel case.
func (f *LimitField) JSONName() string {
	words := strings.Split(f.Name, "-")
	for i := 1; i < len(words); i++ {
		words[i] = strings.ToUpper(words[i][:1]) + words[i][1:]
	}
	return strings.Join(words, "")
}

// Bound returns limit, or 0 if limit is unset or Unlimited.
func Bound(limit uint64) uint64 {
	if limit == Unlimited {
		return 0
	}
	return limit
}

// VolumeWarning returns a warning if the named limit exceeds the size of the disk volume, and "" otherwise. Both sizes are in
// bytes. There is no warning without a limit, nor for a volume of 0, which means that the size is unknown.
func VolumeWarning(name string, limit, volume uint64) string {
	if volume == 0 || Bound(limit) <= volume {
		return ""
	}
	return fmt.Sprintf("%s (%s) exceeds the disk volume (%dMiB), so the disk becomes the limit first; lower %[1]s, or add disk space",
		name, Bytes.FormatLimit(limit), volume>>20)
}

// maxDuration is the longest time limit, about 137 years. That is short enough that adding a limit to a timestamp cannot
// overflow.
const maxDuration = 100_000 * 24 * time.Hour / 2

// duration converts a time limit from milliseconds to a time.Duration of at most maxDuration. It returns 0 if there is no bound.
func duration(ms uint64) time.Duration {
	return time.Duration(min(Bound(ms), uint64(maxDuration/time.Millisecond))) * time.Millisecond
}

// MaxAge returns MaxAgeMS as a duration, or 0 if there is no bound.
func (l Limits) MaxAge() time.Duration { return duration(l.MaxAgeMS) }

// SlowAck is how long a delivery must remain a consumer's oldest unsettled delivery before operators see it reported as slow.
// SlowAck has no effect on the delivery.
const SlowAck = 10 * time.Second

// AckTimeout returns AckTimeoutMS as a duration, or 0 if there is no bound.
func (l Limits) AckTimeout() time.Duration { return duration(l.AckTimeoutMS) }

// ExpiresAfter returns ExpiresAfterMS as a duration, or 0 if there is no bound.
func (l Limits) ExpiresAfter() time.Duration { return duration(l.ExpiresAfterMS) }

// KeepsDropped reports whether dropped messages are kept for redelivery. That requires both KeepDroppedMS and KeepDroppedBytes to
// be finite and above Off.
func (l Limits) KeepsDropped() bool {
	return Bound(l.KeepDroppedMS) > Off && Bound(l.KeepDroppedBytes) > Off
}

// KeepDropped returns KeepDroppedMS as a duration.
func (l Limits) KeepDropped() time.Duration { return duration(l.KeepDroppedMS) }

// RedeliveryDelay returns the backoff after the given number of failed deliveries. The backoff is RedeliveryDelayMS after the
// first failure, and doubles with each further failure, up to MaxRedeliveryDelayMS. If MaxRedeliveryDelayMS is the lower of the
// two, the backoff stays at RedeliveryDelayMS. The built-in delays are 10 ms, 20 ms, 40 ms and so on, up to 5 s.
//
// With max-deliveries and the built-in redelivery-delay, one fast retry comes first. The built-in backoff is then 10 ms after the
// first failure and 1 s after the second, and doubles from there up to 60 s.
func (l Limits) RedeliveryDelay(failures uint32) time.Duration {
	first := duration(l.RedeliveryDelayMS)
	if first == 0 || failures == 0 {
		return 0
	}
	if l.fastFirstRetry {
		if failures == 1 {
			return min(duration(fastRetryDelayMS), first)
		}
		failures--
	}
	limit := max(cmp.Or(duration(l.MaxRedeliveryDelayMS), maxDuration), first)
	if first > limit>>(failures-1) {
		return limit
	}
	return first << (failures - 1)
}

// MaxFailures returns MaxDeliveries, clamped to the range of a failure count, or 0 if there is no bound.
func (l Limits) MaxFailures() uint32 { return uint32(min(Bound(l.MaxDeliveries), 1<<31)) }

// Or returns l with every unset field taken from fallback.
func (l Limits) Or(fallback Limits) Limits {
	for _, f := range limitFields {
		*f.At(&l) = cmp.Or(*f.At(&l), *f.At(&fallback))
	}
	l.Overflow = cmp.Or(l.Overflow, fallback.Overflow)
	return l
}

// Bounds returns l with every Unlimited field unset, so that only the limits that bound something remain.
func (l Limits) Bounds() Limits {
	for _, f := range limitFields {
		*f.At(&l) = Bound(*f.At(&l))
	}
	return l
}

// IsBounded reports whether l limits the size of a backlog, with max-messages or max-bytes.
func (l Limits) IsBounded() bool { return Bound(l.MaxMessages) != 0 || Bound(l.MaxBytes) != 0 }

// Enforced returns l in the form that a shard stores and enforces: zero is the only value that means "no bound", and Overflow is
// always set. An unbounded backlog without a mode overflows only if low disk space stops it, and then rejects publishes (G19).
func (l Limits) Enforced() Limits {
	if l.IsBounded() {
		l.Overflow = cmp.Or(l.Overflow, OverflowDropOldest)
	} else {
		l.Overflow = cmp.Or(l.Overflow, OverflowReject)
	}
	return l.Bounds()
}

// LoweredBy describes each limit that a change from l to next would lower, as in "max-age from 7d to 1h, max-deliveries from none
// to 5". It returns "" if there is none.
//
// A change from OverflowReject to another mode also counts, because only OverflowReject drops nothing. So does giving an unbounded
// backlog a mode that drops. An unset field is treated as Unlimited. Limits that only affect the timing of deliveries are omitted.
func (l Limits) LoweredBy(next Limits) string {
	var lowered []string
	for _, f := range limitFields {
		from := cmp.Or(*f.At(&l), Unlimited)
		to := cmp.Or(*f.At(&next), Unlimited)
		if f.IsStricter(to, from) && !f.onlyAffectsTiming {
			lowered = append(lowered, fmt.Sprintf("%s from %s to %s", f.Name, f.Format(from), f.Format(to)))
		}
	}
	hadNoMode := l.Overflow == OverflowUnset && !l.IsBounded() && !next.IsBounded()
	if (l.Overflow == OverflowReject || hadNoMode) && next.Enforced().Overflow != OverflowReject {
		lowered = append(lowered, fmt.Sprintf("overflow from %s to %s", l.Overflow.Format(), next.Overflow))
	}
	return strings.Join(lowered, ", ")
}

// Conflict describes a limit that l asks for, and that has another value both in inForce and in requested, as in "max-age 7d, not
// 30d". It returns "" if there is none.
func (l Limits) Conflict(inForce, requested Limits) string {
	for _, f := range limitFields {
		if n := *f.At(&l); n != 0 && n != *f.At(&inForce) && n != *f.At(&requested) {
			return fmt.Sprintf("%s %s, not %s", f.Name, f.Get(&inForce), f.Get(&l))
		}
	}
	if o := l.Overflow; o != OverflowUnset && o != inForce.Overflow && o != requested.Overflow {
		return fmt.Sprintf("overflow %s, not %s", inForce.Overflow.Format(), o)
	}
	return ""
}

// StartsLastValue reports whether a change from l to next turns last-value on, which discards the older values in a backlog.
func (l Limits) StartsLastValue(next Limits) bool { return l.LastValue != On && next.LastValue == On }

// Overflow selects what happens when a backlog reaches a limit.
type Overflow uint8

// The values are part of the storage and wire formats.
const (
	OverflowUnset      Overflow = 0 // inherit the mode
	OverflowDropOldest Overflow = 1 // drop the oldest messages to make room
	OverflowReject     Overflow = 2 // reject publishes to the address
	OverflowDropNewest Overflow = 3 // drop new messages until there is room
	OverflowSuspend    Overflow = 4 // drop new messages until an operator resumes the subscription
)

var overflowNames = [...]string{"", "drop-oldest", "reject", "drop-newest", "suspend"}

// OverflowNames returns the names that ParseOverflow accepts.
func OverflowNames() []string { return slices.Clone(overflowNames[1:]) }

// ParseOverflow returns the Overflow with the given name.
func ParseOverflow(name string) (Overflow, error) {
	if i := slices.Index(overflowNames[:], name); i > 0 {
		return Overflow(i), nil
	}
	return 0, fmt.Errorf("overflow %q: must be drop-oldest, drop-newest, suspend or reject", name)
}

// String returns the name, or "" for OverflowUnset.
func (o Overflow) String() string {
	if int(o) < len(overflowNames) {
		return overflowNames[o]
	}
	return "overflow-" + strconv.Itoa(int(o))
}

// Format returns the name, or "none" for OverflowUnset. Use it to show a mode that is in force.
func (o Overflow) Format() string { return cmp.Or(o.String(), "none") }

// MarshalText returns the name.
func (o Overflow) MarshalText() ([]byte, error) { return []byte(o.String()), nil }

// UnmarshalText parses a name. Empty text is OverflowUnset.
func (o *Overflow) UnmarshalText(b []byte) (err error) {
	if len(b) == 0 {
		*o = OverflowUnset
		return nil
	}
	*o, err = ParseOverflow(string(b))
	return err
}
