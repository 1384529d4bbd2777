package model

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

// RetentionOwner is the user name that owns the hidden subscriptions that retain messages for replay. Each policy rule with
// retain-age or retain-bytes has such a subscription, which is named after the rule's pattern. The subscription has no consumer,
// so messages stay in its backlog. That backlog is called the rule's history. No real user can have this name, because user names
// cannot begin with $.
const RetentionOwner = "$retention"

// ReaderPrefix begins the name of a reader's subscription. A reader is a non-durable link that replays retained messages from a
// start position, and gets a subscription for the lifetime of the link. No other subscription may have such a name.
const ReaderPrefix = "$replay-"

// IsReaderName reports whether name belongs to a reader's subscription. A name with a slash never does. Such a name has the form
// "container-id/link name", where the container-id may happen to begin with ReaderPrefix.
func IsReaderName(name string) bool {
	return strings.HasPrefix(name, ReaderPrefix) && !strings.Contains(name, "/")
}

func retentionField(name string, number protowire.Number, unit Unit, at func(*Rule) *uint64) Field {
	f := ruleOnly(numberField(name, number, unit, at))
	f.Unset = "none"
	return f
}

// Retains reports whether the rule has a history.
func (r *Rule) Retains() bool { return r.RetainAgeMS != 0 || r.RetainBytes != 0 }

// Retention returns the limits of the history of r, which must retain messages. No limit in the result is unset.
func (p *Policy) Retention(r *Rule) Limits {
	l := Limits{
		MaxAgeMS: r.RetainAgeMS, MaxBytes: cmp.Or(r.RetainBytes, p.builtins.defaults.MaxBytes), Overflow: OverflowDropOldest,
		KeepDroppedMS: Off, KeepDroppedBytes: Off, LastValue: Off, PriorityDelivery: Off,
	}
	for _, f := range limitFields {
		*f.At(&l) = cmp.Or(*f.At(&l), Unlimited)
	}
	return l
}

// Retentions returns the limits of each history, keyed by the rule's pattern.
func (p *Policy) Retentions() map[string]Limits {
	all := map[string]Limits{}
	for i := range p.Rules {
		if r := &p.Rules[i]; r.Retains() {
			all[r.Pattern] = p.Retention(r)
		}
	}
	return all
}

// checkRetention requires the addresses of each retaining rule to be stored in one shard.
func (p *Policy) checkRetention() error {
	if p.Default.Retains() {
		return fmt.Errorf("default policy: retain-age and retain-bytes need a rule with a pattern, such as %q", "orders.#")
	}
	prepared := *p
	prepared.Prepare()
	for i := range p.Rules {
		r := &p.Rules[i]
		if !r.Retains() {
			continue
		}
		err := prepared.CheckStoredPattern(r.Pattern)
		if d := prepared.For(r.Pattern).Distribution; d.Anycast() {
			err = fmt.Errorf("distribution %s never stores messages; remove one of the two", d)
		} else if strings.HasPrefix(r.Pattern, "$") {
			err = fmt.Errorf("policies do not apply to addresses that begin with $; remove the rule")
		}
		if err != nil {
			return fmt.Errorf("%s: cannot retain messages: %w", r.name(), err)
		}
	}
	return nil
}

// Start is the position at which a subscription starts, or the target of a seek. At most one field is set. The zero value means
// "latest", which is the position after the last stored message.
type Start struct {
	Earliest bool          // the oldest retained message
	Seq      uint64        // the first message with at least this sequence number
	Time     time.Time     // the first message that was stored at or after this time
	Ago      time.Duration // like Time, counted back from the cluster's current time
}

// ParseStart parses earliest, latest, a sequence number, an RFC 3339 time, or a negative duration such as -2h.
func ParseStart(text string) (Start, error) {
	if text == "latest" || text == "earliest" {
		return Start{Earliest: text == "earliest"}, nil
	}
	if seq, err := ParseCount(text); err == nil && seq > 0 {
		return Start{Seq: seq}, nil
	}
	if t, err := time.Parse(time.RFC3339, text); err == nil && t.UnixMilli() > 0 {
		return Start{Time: t.UTC()}, nil
	}
	if ago, ok := strings.CutPrefix(text, "-"); ok {
		if d, err := ParseDuration(ago); err == nil && d >= time.Millisecond {
			return Start{Ago: d}, nil
		}
	}
	return Start{}, fmt.Errorf("%.100q is not a position; use earliest, latest, a sequence number from 1, "+
		"a time such as 2030-01-31T08:00:00Z, or a negative duration such as -2h", text)
}

// String returns the form that ParseStart accepts.
func (s Start) String() string {
	switch {
	case s.Earliest:
		return "earliest"
	case s.Seq != 0:
		return strconv.FormatUint(s.Seq, 10)
	case !s.Time.IsZero():
		return s.Time.UTC().Format(time.RFC3339Nano)
	case s.Ago != 0:
		return "-" + Millis.FormatLimit(uint64(s.Ago.Milliseconds()))
	}
	return "latest"
}
