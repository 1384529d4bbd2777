package rpc

import (
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// Field is one thing that the policy of addresses can say, by its name in configurations, policy files and the API. All that reads, writes,
// compares and inherits policies goes through the list of them.
type Field struct {
	Name string
	// Own: a rule that does not say it has it not, whatever the default policy says. (A word that is not there can't be told from a no.)
	Own     bool
	say     func(*AddressPolicy) string
	set     func(*AddressPolicy, string) error
	inherit func(to, from *AddressPolicy)
}

// Said is what a policy says, as text that Set reads; "": nothing.
func (f *Field) Said(p *AddressPolicy) string { return f.say(p) }

// Set has a policy say something. The error names what is wrong and what to write.
func (f *Field) Set(p *AddressPolicy, text string) error { return f.set(p, text) }

// Fields lists what the policy of a pattern can say, the pattern first.
func Fields() []Field { return fields }

// FieldNamed finds a field; nil: there is none.
func FieldNamed(name string) *Field {
	if i := slices.IndexFunc(fields, func(f Field) bool { return f.Name == name }); i >= 0 {
		return &fields[i]
	}
	return nil
}

// fields are written in this order. A new limit is one line in limitFields.
var fields = slices.Concat(
	[]Field{{Name: "pattern", Own: true, say: func(p *AddressPolicy) string { return spelling(p.Pattern) }, set: setPattern}},
	limits("", func(p *AddressPolicy) *Limits { return &p.Caps }),
	limits("default-", func(p *AddressPolicy) *Limits { return &p.Defaults }),
	[]Field{
		word("default-overflow", func(p *AddressPolicy) *Overflow { return &p.Defaults.Overflow }, overflows()...),
		flag("allow-reject", func(p *AddressPolicy) *bool { return &p.AllowReject }),
		word("isolated", func(p *AddressPolicy) *Isolated { return &p.Isolated }, IsolatedDirect, IsolatedRefuse),
		word("unrouted", func(p *AddressPolicy) *Unrouted { return &p.Unrouted }, UnroutedAccept, UnroutedRelease),
		word("settlement", func(p *AddressPolicy) *Settlement { return &p.Settlement }, SettlementOnEnqueue, SettlementEndToEnd),
		word("distribution", func(p *AddressPolicy) *Distribution { return &p.Distribution }, Multicast, Closest, Balanced),
		word("priority", func(p *AddressPolicy) *Priority { return &p.Priority }, priorities...),
		word("deduplicate", func(p *AddressPolicy) *Deduplicate { return &p.Deduplicate }, DeduplicateProducer, DeduplicateContainer),
		number("deduplicate-window", Millis, false, func(p *AddressPolicy) *uint64 { return &p.DeduplicateMS }),
		number("deduplicate-messages", Count, false, func(p *AddressPolicy) *uint64 { return &p.DeduplicateMessages }),
		flag("kept", func(p *AddressPolicy) *bool { return &p.Kept }),
		word("auto-create-queues", func(p *AddressPolicy) *string { return &p.AutoCreateQueues }, "true", "false"),
		{Name: "dead-letters", say: func(p *AddressPolicy) string { return spelling(p.DeadLetters) }, set: setDeadLetters, inherit: func(to, from *AddressPolicy) {
			if to.DeadLetters == "" {
				to.DeadLetters = from.DeadLetters
			}
		}},
		flag("dead-letter-expired", func(p *AddressPolicy) *bool { return &p.DeadLetterExpired }),
	},
)

// LimitField is a number among the limits.
type LimitField struct {
	Name  string
	Usage string
	Kind  Quantity
	At    func(*Limits) *uint64
}

var limitFields = []LimitField{
	{"max-messages", "messages in a backlog", Count, func(l *Limits) *uint64 { return &l.MaxMessages }},
	{"max-bytes", "bytes in a backlog", Size, func(l *Limits) *uint64 { return &l.MaxBytes }},
	{"max-age", "age of the oldest message in a backlog", Millis, func(l *Limits) *uint64 { return &l.MaxAgeMS }},
	{"max-in-flight", "messages delivered and not yet confirmed", Count, func(l *Limits) *uint64 { return &l.MaxInFlight }},
	{"max-deliveries", "failed deliveries after which a message is given up", Count, func(l *Limits) *uint64 { return &l.MaxDeliveries }},
	{"ack-timeout", "time for which a delivery may be unsettled before it is taken back and sent again", Millis, func(l *Limits) *uint64 { return &l.AckTimeoutMS }},
	{"expires-after", "time without a link after which the subscription is removed", Millis, func(l *Limits) *uint64 { return &l.ExpiresAfterMS }},
}

// LimitFields lists the limits that are numbers.
func LimitFields() []LimitField { return limitFields }

// Read reads a limit: a quantity above 0, or none.
func (f *LimitField) Read(l *Limits, text string) error { return f.Kind.read(f.At(l), text, true) }

// Text is what Read reads; "" for a limit that is not said.
func (f *LimitField) Text(l *Limits) string { return f.Kind.Text(*f.At(l)) }

func limits(prefix string, of func(*AddressPolicy) *Limits) (list []Field) {
	for _, l := range limitFields {
		list = append(list, number(prefix+l.Name, l.Kind, true, func(p *AddressPolicy) *uint64 { return l.At(of(p)) }))
	}
	return list
}

// number is a quantity, or none if there may be none. 0 says nothing.
func number(name string, kind Quantity, orNone bool, at func(*AddressPolicy) *uint64) Field {
	return Field{
		Name: name,
		say:  func(p *AddressPolicy) string { return kind.Text(*at(p)) },
		set:  func(p *AddressPolicy, text string) error { return kind.read(at(p), text, orNone) },
		inherit: func(to, from *AddressPolicy) {
			if *at(to) == 0 {
				*at(to) = *at(from)
			}
		},
	}
}

// word is one of some names. The zero value says nothing.
func word[T comparable](name string, at func(*AddressPolicy) *T, values ...T) Field {
	var nothing T
	return Field{
		Name: name,
		say: func(p *AddressPolicy) string {
			if *at(p) == nothing {
				return ""
			}
			return fmt.Sprint(*at(p))
		},
		set: func(p *AddressPolicy, text string) error {
			var names []string
			for _, v := range values {
				if fmt.Sprint(v) == text {
					*at(p) = v
					return nil
				}
				names = append(names, fmt.Sprint(v))
			}
			return fmt.Errorf("%q is not one of %s", text, strings.Join(names, ", "))
		},
		inherit: func(to, from *AddressPolicy) {
			if *at(to) == nothing {
				*at(to) = *at(from)
			}
		},
	}
}

func flag(name string, at func(*AddressPolicy) *bool) Field {
	return Field{
		Name: name, Own: true,
		say: func(p *AddressPolicy) string {
			if *at(p) {
				return "true"
			}
			return ""
		},
		set: func(p *AddressPolicy, text string) error {
			if text != "true" && text != "false" {
				return fmt.Errorf("%q is neither true nor false", text)
			}
			*at(p) = text == "true"
			return nil
		},
	}
}

// setPattern takes a path of words between '.' or '/', where * stands for one word and # (at the end) for any number.
func setPattern(p *AddressPolicy, s string) error {
	if strings.Trim(s, separators) == "" {
		return fmt.Errorf("%q is not a pattern; write an address, with * for one word and # at the end for any number", s)
	}
	if len(s) > maxPattern {
		return fmt.Errorf("it has %d bytes; %d are allowed", len(s), maxPattern)
	}
	for rest, sep := s, byte(1); sep != 0; {
		var w string
		w, sep, rest = cutSegment(rest)
		if w != "*" && w != "#" && strings.ContainsAny(w, "*#") {
			return fmt.Errorf("%q: %q mixes a wildcard with text; * and # stand for whole words", s, w)
		}
		if w == "#" && sep != 0 {
			return fmt.Errorf("%q: # stands only at the end", s)
		}
	}
	p.Pattern = amqp.CanonicalAddress(s)
	return nil
}

// setDeadLetters takes one address, or none.
func setDeadLetters(p *AddressPolicy, text string) error {
	s := amqp.CanonicalAddress(text)
	switch {
	case s == NoDeadLetters && s != text:
		return fmt.Errorf("%q cannot be the dead-letter address, because %q turns dead letters off", text, s)
	case s == "" || len(s) > maxPattern || strings.ContainsAny(s, "*#"):
		return fmt.Errorf("%q is not an address; write one that is kept, or none", s)
	case strings.HasPrefix(s, "$"):
		return fmt.Errorf("%q belongs to the nodes; write an address that is kept, or none", s)
	}
	p.DeadLetters = s
	return nil
}

// spelling is the inverse of amqp.CanonicalAddress, so that a policy is unchanged when it is printed and read again.
func spelling(address string) string {
	if strings.HasPrefix(address, "/") {
		return "/" + address
	}
	return address
}

// maxPattern bounds a pattern. No longer address can be subscribed to durably.
const maxPattern = 1024
