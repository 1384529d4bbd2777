package model

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
)

// Limits and Policy are stored and sent in protobuf wire format. The field numbers come from the tables limitFields, fields and
// userFields, so a new limit or policy field needs no change to a .proto file. Equal values have equal encodings, because unset
// fields are omitted and the field order is fixed. Decoders skip unknown fields.

// Field numbers in an encoded Policy.
const (
	policyDefault     = 1
	policyRule        = 2 // repeated
	policyDefaultUser = 3
	policyUser        = 4 // repeated
	policyBrokerRule  = 5 // repeated; JSON

	policyKeepsBacklogs = 350 // only in the copies that routers get; see MarkKeepsBacklogs

	userName = 1 // The name's field number in an encoded UserRule. The other numbers are in userFields.
)

// Encode returns the binary encoding of l. The encoding is empty if no limit is set.
func (l Limits) Encode() []byte {
	var b []byte
	for i := range limitFields {
		b = appendUint(b, limitFields[i].number, *limitFields[i].At(&l))
	}
	if l.fastFirstRetry {
		b = appendUint(b, fastFirstRetryNumber, 1)
	}
	return appendUint(b, overflowNumber, uint64(l.Overflow))
}

// DecodeLimits is the inverse of Limits.Encode.
func DecodeLimits(b []byte) (Limits, error) {
	var l Limits
	err := scanFields(b, func(number protowire.Number, n uint64, _ []byte) error {
		if number == overflowNumber {
			if n >= uint64(len(overflowNames)) {
				return fmt.Errorf("unknown overflow %d", n)
			}
			l.Overflow = Overflow(n)
		} else if number == fastFirstRetryNumber {
			l.fastFirstRetry = n != 0
		} else if i := slices.IndexFunc(limitFields, func(f LimitField) bool { return f.number == number }); i >= 0 {
			*limitFields[i].At(&l) = n
		}
		return nil
	})
	if err != nil {
		return Limits{}, fmt.Errorf("limits: %w", err)
	}
	return l, nil
}

// Encode returns the binary encoding of p. The encoding is never empty, so callers can use an empty slice to mean "no policy".
func (p *Policy) Encode() []byte {
	b := appendMessage(nil, policyDefault, p.Default.appendTo(nil))
	var scratch []byte
	for i := range p.Rules {
		scratch = p.Rules[i].appendTo(scratch[:0])
		b = appendMessage(b, policyRule, scratch)
	}
	if p.DefaultUser != (UserCaps{}) {
		b = appendMessage(b, policyDefaultUser, (&UserRule{UserCaps: p.DefaultUser}).appendTo(nil))
	}
	for i := range p.Users {
		b = appendMessage(b, policyUser, p.Users[i].appendTo(scratch[:0]))
	}
	for i := range p.BrokerRules {
		// Marshal cannot fail, because a rule encodes as only strings, numbers and booleans.
		encoded, _ := json.Marshal(&p.BrokerRules[i])
		b = appendMessage(b, policyBrokerRule, encoded)
	}
	if p.keepsBacklogs {
		return MarkKeepsBacklogs(b)
	}
	return b
}

// MarkKeepsBacklogs returns a copy of an encoded policy for which Policy.KeepsBacklogs is true. Routers persist the mark and pass
// it to their edges as part of the policy. Release 0.1.0 skips it.
func MarkKeepsBacklogs(encoded []byte) []byte {
	return appendUint(slices.Clip(encoded), policyKeepsBacklogs, 1)
}

// KeepsBacklogs reports whether p is a router's copy of the policy of a cluster at feature level 3 or higher.
func (p *Policy) KeepsBacklogs() bool { return p.keepsBacklogs }

// DecodePolicy is the inverse of Policy.Encode, and returns a prepared policy. It validates each rule (Policy.Validate), but does
// not check the rules against each other (Policy.Check), because a policy that is already in force must always load.
func DecodePolicy(b []byte) (*Policy, error) {
	if len(b) == 0 {
		return nil, errors.New("policy: empty encoding")
	}
	p := new(Policy)
	err := scanFields(b, func(number protowire.Number, _ uint64, data []byte) error {
		var user UserRule
		switch number {
		case policyDefault:
			return p.Default.decode(data)
		case policyRule:
			p.Rules = append(p.Rules, Rule{})
			if err := p.Rules[len(p.Rules)-1].decode(data); err != nil || p.Rules[len(p.Rules)-1].Pattern != "" {
				return err
			}
			// Policy.Validate would refuse this rule too, but only after all rules are decoded. An empty rule takes two bytes of
			// input, so a short input could allocate many large Rule structs until then.
			return fmt.Errorf("rule %d has no pattern", len(p.Rules))
		case policyDefaultUser:
			err := user.decode(data)
			p.DefaultUser = user.UserCaps
			return err
		case policyUser:
			err := user.decode(data)
			p.Users = append(p.Users, user)
			return err
		case policyKeepsBacklogs:
			p.keepsBacklogs = true
		case policyBrokerRule:
			var r BrokerRule
			if err := json.Unmarshal(data, &r); err != nil {
				return err
			}
			p.BrokerRules = append(p.BrokerRules, r)
			return r.Check()
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("policy: %w", err)
	}
	if err := p.Validate(); err != nil {
		return nil, err
	}
	p.Prepare()
	return p, nil
}

func (r *Rule) appendTo(b []byte) []byte {
	for i := range fields {
		if f := &fields[i]; f.loadUint != nil {
			b = appendUint(b, f.number, f.loadUint(r))
		} else {
			b = appendString(b, f.number, f.loadString(r))
		}
	}
	return b
}

func (r *Rule) decode(b []byte) error {
	return scanFields(b, func(number protowire.Number, n uint64, data []byte) error {
		for i := range fields {
			switch f := &fields[i]; {
			case f.number != number:
			case f.storeUint != nil:
				f.storeUint(r, n)
			default:
				f.storeString(r, string(data))
			}
		}
		return nil
	})
}

func (r *UserRule) appendTo(b []byte) []byte {
	b = appendString(b, userName, r.Name)
	for _, f := range userFields {
		b = appendUint(b, f.number, *f.at(&r.UserCaps))
	}
	return b
}

func (r *UserRule) decode(b []byte) error {
	return scanFields(b, func(number protowire.Number, n uint64, data []byte) error {
		if number == userName {
			r.Name = string(data)
		} else if i := slices.IndexFunc(userFields, func(f UserField) bool { return f.number == number }); i >= 0 {
			*userFields[i].at(&r.UserCaps) = n
		}
		return nil
	})
}

func appendUint(b []byte, number protowire.Number, n uint64) []byte {
	if n == 0 {
		return b
	}
	return protowire.AppendVarint(protowire.AppendTag(b, number, protowire.VarintType), n)
}

func appendString(b []byte, number protowire.Number, s string) []byte {
	if s == "" {
		return b
	}
	return protowire.AppendString(protowire.AppendTag(b, number, protowire.BytesType), s)
}

func appendMessage(b []byte, number protowire.Number, message []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(b, number, protowire.BytesType), message)
}

// scanFields calls visit for each protobuf field in b. The value of a varint is passed in n, and the value of a length-delimited
// field in data.
func scanFields(b []byte, visit func(number protowire.Number, n uint64, data []byte) error) error {
	for len(b) > 0 {
		number, wireType, size := protowire.ConsumeTag(b)
		if size < 0 {
			return protowire.ParseError(size)
		}
		b = b[size:]
		var n uint64
		var data []byte
		switch wireType {
		case protowire.VarintType:
			n, size = protowire.ConsumeVarint(b)
		case protowire.BytesType:
			data, size = protowire.ConsumeBytes(b)
		default:
			return fmt.Errorf("field %d has unsupported wire type %d", number, wireType)
		}
		if size < 0 {
			return protowire.ParseError(size)
		}
		b = b[size:]
		if err := visit(number, n, data); err != nil {
			return err
		}
	}
	return nil
}
