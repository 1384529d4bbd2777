package model

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/posthouse/posthouse/router/amqp"
)

// fields describes every field of Rule, in the order in which policies are printed and encoded. The second argument in each row
// is the field's number in the binary encoding. Never reuse a number.
var fields = slices.Concat(
	[]Field{
		ruleOnly(addressField("pattern", 1, func(r *Rule) *string { return &r.Pattern }, parseRulePattern)),
		ruleOnly(enumField("type", 2, func(r *Rule) *AddressType { return &r.Type }, Topic, Queue)),
	},
	limitRows("", 100, func(r *Rule) *Limits { return &r.Caps }),
	limitRows("default-", 200, func(r *Rule) *Limits { return &r.Defaults }),
	[]Field{
		overflowField("default-overflow", 200+overflowNumber),
		boolField("allow-reject", 3, func(r *Rule) *bool { return &r.AllowReject }),
		enumField("isolated", 4, func(r *Rule) *Isolated { return &r.Isolated }, IsolatedDirect, IsolatedRefuse),
		enumField("outage", 16, func(r *Rule) *Outage { return &r.Outage }, OutageWait, OutageReject),
		enumField("unrouted", 5, func(r *Rule) *Unrouted { return &r.Unrouted }, UnroutedAccept, UnroutedRelease),
		enumField("settlement", 6, func(r *Rule) *Settlement { return &r.Settlement }, SettlementOnEnqueue, SettlementEndToEnd),
		enumField("distribution", 7, func(r *Rule) *Distribution { return &r.Distribution }, Multicast, Closest, Balanced),
		enumField("priority", 8, func(r *Rule) *Priority { return &r.Priority },
			PriorityOwn, "0", "1", "2", "3", "4", "5", "6", "7", "8", "9"),
		enumField("deduplicate", 9, func(r *Rule) *Deduplicate { return &r.Deduplicate }, DeduplicateProducer, DeduplicateContainer),
		numberField("deduplicate-window", 10, Millis, func(r *Rule) *uint64 { return &r.DedupWindowMS }),
		numberField("deduplicate-messages", 11, Count, func(r *Rule) *uint64 { return &r.DedupMessages }),
		enumField("auto-create-queues", 12, func(r *Rule) *string { return &r.AutoCreateQueues }, "true", "false"),
		addressField("dead-letter-address", 13, func(r *Rule) *string { return &r.DeadLetterAddress }, parseDeadLetterAddress),
		boolField("dead-letter-expired", 14, func(r *Rule) *bool { return &r.DeadLetterExpired }),
		namespaceDepthField("namespace-depth", 15),
		retentionField("retain-age", 40, Millis, func(r *Rule) *uint64 { return &r.RetainAgeMS }),
		retentionField("retain-bytes", 41, Bytes, func(r *Rule) *uint64 { return &r.RetainBytes }),
	},
)

// Field describes one member of Rule.
type Field struct {
	Name string // in configuration, manifests and the admin API
	// RuleOnly marks a field that only a rule with a pattern can set. The default rule cannot set the field, so the field is
	// never inherited. All boolean fields are RuleOnly, because false looks like unset, and so could not override an inherited
	// true.
	RuleOnly bool
	// Values lists the valid values of an enumeration, and is nil for other fields.
	Values []string
	// Get returns the value in the form that Set parses, or "" if the field is unset.
	Get func(*Rule) string
	// Unset is the text to show when no rule sets the field, not even Policy.BuiltinRule.
	Unset string
	// Set parses and stores a value. The error message is suitable for users.
	Set func(*Rule, string) error

	number protowire.Number
	// A field is stored as either an integer or a string, so exactly one of these load and store pairs is set.
	loadUint    func(*Rule) uint64
	storeUint   func(*Rule, uint64)
	loadString  func(*Rule) string
	storeString func(*Rule, string)
}

// Fields returns the table of a rule's fields, starting with the pattern. The caller must not modify the table.
func Fields() []Field { return fields }

// FieldNames returns the names of a rule's fields, starting with "pattern".
func FieldNames() (names []string) {
	for _, f := range fields {
		names = append(names, f.Name)
	}
	return names
}

// Entry is the name and the value of a policy field. Text is in the form that Field.Set parses.
type Entry struct{ Field, Text string }

// Entries returns the fields that r sets, starting with its pattern.
func (r *Rule) Entries() (list []Entry) {
	for _, f := range fields {
		if text := f.Get(r); text != "" {
			list = append(list, Entry{f.Name, text})
		}
	}
	return list
}

// LookupField returns the field with the given name, or nil.
func LookupField(name string) *Field {
	if i := slices.IndexFunc(fields, func(f Field) bool { return f.Name == name }); i >= 0 {
		return &fields[i]
	}
	return nil
}

// inherit copies the field from parent to r, unless r already has a value for the field, or the field is RuleOnly.
func (f *Field) inherit(r, parent *Rule) {
	switch {
	case f.RuleOnly:
	case f.loadUint != nil && f.loadUint(r) == 0:
		f.storeUint(r, f.loadUint(parent))
	case f.loadString != nil && f.loadString(r) == "":
		f.storeString(r, f.loadString(parent))
	}
}

func ruleOnly(f Field) Field {
	f.RuleOnly = true
	return f
}

// limitRows returns a Field for each numeric limit. The field's name is prefix plus the limit's name, and the field's number is
// base plus the limit's number. With the prefix "default-", the fields describe Rule.Defaults. With an empty prefix they describe
// Rule.Caps, the highest limits that a client may request, and limits that cannot be capped are omitted.
func limitRows(prefix string, base protowire.Number, limits func(*Rule) *Limits) (rows []Field) {
	for _, l := range limitFields {
		if isCap := prefix == ""; isCap && !l.HasCap() {
			continue
		}
		row := numberField(prefix+l.Name, base+l.number, l.Unit, func(r *Rule) *uint64 { return l.At(limits(r)) })
		row.Get = func(r *Rule) string { return l.Get(limits(r)) }
		row.Set = func(r *Rule, text string) error { return l.Set(limits(r), text) }
		rows = append(rows, row)
	}
	return rows
}

func numberField(name string, number protowire.Number, unit Unit, at func(*Rule) *uint64) Field {
	return Field{
		Name: name, number: number,
		Get:       func(r *Rule) string { return unit.FormatLimit(*at(r)) },
		Set:       func(r *Rule, text string) error { return unit.parseLimit(at(r), text, false) },
		loadUint:  func(r *Rule) uint64 { return *at(r) },
		storeUint: func(r *Rule, n uint64) { *at(r) = n },
	}
}

func enumField[T ~string](name string, number protowire.Number, at func(*Rule) *T, values ...T) Field {
	f := Field{
		Name: name, number: number,
		loadString:  func(r *Rule) string { return string(*at(r)) },
		storeString: func(r *Rule, s string) { *at(r) = T(s) },
	}
	for _, v := range values {
		f.Values = append(f.Values, string(v))
	}
	f.Get = f.loadString
	f.Set = func(r *Rule, text string) error {
		if !slices.Contains(f.Values, text) {
			return notOneOf(text, f.Values)
		}
		*at(r) = T(text)
		return nil
	}
	return f
}

func overflowField(name string, number protowire.Number) Field {
	return Field{
		Name: name, number: number, Values: OverflowNames(),
		Get: func(r *Rule) string { return r.Defaults.Overflow.String() },
		Set: func(r *Rule, text string) error {
			o, err := ParseOverflow(text)
			if err != nil {
				return notOneOf(text, OverflowNames())
			}
			r.Defaults.Overflow = o
			return nil
		},
		loadUint:  func(r *Rule) uint64 { return uint64(r.Defaults.Overflow) },
		storeUint: func(r *Rule, n uint64) { r.Defaults.Overflow = Overflow(min(n, 255)) },
	}
}

func notOneOf(text string, values []string) error {
	return fmt.Errorf("%q is not one of %s", text, strings.Join(values, ", "))
}

func boolField(name string, number protowire.Number, at func(*Rule) *bool) Field {
	return Field{
		Name: name, number: number, RuleOnly: true, Unset: "false",
		Get: func(r *Rule) string {
			if *at(r) {
				return "true"
			}
			return ""
		},
		Set: func(r *Rule, text string) error {
			if text != "true" && text != "false" {
				return fmt.Errorf("%q is neither true nor false", text)
			}
			*at(r) = text == "true"
			return nil
		},
		loadUint:  func(r *Rule) uint64 { return protowire.EncodeBool(*at(r)) },
		storeUint: func(r *Rule, n uint64) { *at(r) = n != 0 },
	}
}

// addressField describes an address or pattern, which is stored in canonical form.
func addressField(name string, number protowire.Number, at func(*Rule) *string, parse func(string) (string, error)) Field {
	return Field{
		Name: name, number: number, Unset: "none",
		Get: func(r *Rule) string {
			// Set strips one leading slash. If the stored value begins with a slash, add a second slash so that the value
			// survives a round trip.
			if strings.HasPrefix(*at(r), "/") {
				return "/" + *at(r)
			}
			return *at(r)
		},
		Set: func(r *Rule, text string) error {
			s, err := parse(text)
			if err == nil {
				*at(r) = s
			}
			return err
		},
		loadString:  func(r *Rule) string { return *at(r) },
		storeString: func(r *Rule, s string) { *at(r) = s },
	}
}

func parseRulePattern(text string) (string, error) {
	if err := amqp.CheckPlainAddress(text); err != nil {
		return "", err
	}
	return ParsePattern(text)
}

// parseDeadLetterAddress accepts one address without wildcards, or "none".
func parseDeadLetterAddress(text string) (string, error) {
	if err := amqp.CheckPlainAddress(text); err != nil {
		return "", err
	}
	s := CanonicalQueue(text)
	if err := checkDeadLetterVariable(s); err != nil {
		return "", err
	}
	switch {
	case s == NoDeadLetterAddress && s != text:
		return "", fmt.Errorf("%q cannot be the dead-letter address, because %q turns dead letters off", text, s)
	case s == "" || len(s) > maxPatternLen || strings.ContainsAny(s, "*#"):
		return "", fmt.Errorf("%q is not an address; use the address of a queue, or none", s)
	case strings.HasPrefix(s, "$"):
		return "", fmt.Errorf("%q is a system address; use the address of a queue, or none", s)
	}
	return s, nil
}
