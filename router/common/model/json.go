package model

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// MarshalJSON returns the form used by the admin API: an object keyed by LimitField.JSONName and "overflow". Counts and
// sizes are numbers, with -1 for Unlimited. Durations are strings such as "36h", with "none" for Unlimited and "off" for
// Off. A Switch is a boolean. Unset limits are omitted.
func (l Limits) MarshalJSON() ([]byte, error) {
	var members []string
	for _, f := range limitFields {
		var value string
		switch n := *f.At(&l); {
		case n == 0:
			continue
		case f.Unit == Switch:
			value = strconv.FormatBool(n == On)
		case f.Unit == Millis && n != Unlimited && n != Off:
			value = strconv.Quote(FormatDuration(duration(n)))
		case f.Unit == Millis:
			value = strconv.Quote(f.Format(n))
		default:
			value = strconv.FormatInt(int64(n), 10) // Unlimited becomes -1
		}
		members = append(members, strconv.Quote(f.JSONName())+":"+value)
	}
	if l.Overflow != OverflowUnset {
		members = append(members, `"overflow":`+strconv.Quote(l.Overflow.String()))
	}
	return []byte("{" + strings.Join(members, ",") + "}"), nil
}

// UnmarshalJSON is the inverse of MarshalJSON. A duration or overflow mode that is "" or null is unset, as is a Switch that is
// null. A count or size that is 0 or null is an error. Unknown keys are ignored, so that a client can read the responses of a
// newer node.
func (l *Limits) UnmarshalJSON(data []byte) error {
	var members map[string]json.RawMessage
	if err := json.Unmarshal(data, &members); err != nil {
		return errors.New("the limits must be a JSON object")
	}
	*l = Limits{}
	for name, raw := range members {
		var err error
		if i := slices.IndexFunc(limitFields, func(f LimitField) bool { return f.JSONName() == name }); i >= 0 {
			err = limitFields[i].setJSON(l, raw)
		} else if name == "overflow" {
			err = l.setOverflowJSON(raw)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

// setOverflowJSON decodes the overflow mode. It checks for a string itself, instead of unmarshaling raw into l.Overflow, because
// the decoder's error for another JSON type would name a Go type and give no remedy.
func (l *Limits) setOverflowJSON(raw json.RawMessage) error {
	var text string
	if json.Unmarshal(raw, &text) != nil {
		return fmt.Errorf("%s is not an overflow mode; use a string such as %q", raw, OverflowReject)
	}
	return l.Overflow.UnmarshalText([]byte(text))
}

func (f *LimitField) setJSON(l *Limits, raw json.RawMessage) error {
	if f.Unit == Switch {
		if string(raw) != "null" && f.Set(l, string(raw)) != nil {
			return fmt.Errorf("%s is not a boolean; use true or false", raw)
		}
		return nil
	}
	if f.Unit == Millis {
		var text string
		if json.Unmarshal(raw, &text) != nil {
			return fmt.Errorf(`%s is not a duration; use a string such as "30s", or %q`, raw, f.Keyword())
		} else if text == "" {
			return nil
		}
		return f.Set(l, text)
	}
	var n int64
	err := json.Unmarshal(raw, &n)
	if f.HasOff && (err != nil || n < 1) {
		return fmt.Errorf("%s is not a valid limit; use a positive integer, or 1 to keep nothing", raw)
	}
	if err != nil || n < -1 || n == 0 {
		return fmt.Errorf("%s is not a valid limit; use a positive integer, or -1 for no limit", raw)
	}
	*f.At(l) = uint64(n)
	return nil
}

// CountJSONItems returns an upper bound on the number of array elements and object members in a JSON text, without allocating. An
// item of two bytes can take hundreds of bytes once decoded, so callers check the count before decoding untrusted text.
func CountJSONItems(text []byte) int {
	items, _ := countJSON(text)
	return items
}

// CountJSONElements is like CountJSONItems, but does not count object members. For a valid JSON text, the result is an upper
// bound on the number of array elements. Array elements are the costly items, because each can decode into a whole struct, even
// if its text is just "0".
func CountJSONElements(text []byte) int {
	items, members := countJSON(text)
	return items - members
}

func countJSON(text []byte) (items, members int) {
	inString := false
	for i := 0; i < len(text); i++ {
		switch text[i] {
		case '\\':
			i++ // an escaped quote does not end the string
		case '"':
			inString = !inString
		case '[', '{', ',':
			if !inString {
				items++
			}
		case ':':
			if !inString {
				members++
			}
		}
	}
	return items, members
}
