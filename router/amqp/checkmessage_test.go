package amqp

import (
	"bytes"
	"strings"
	"testing"
)

// nestedLists returns lists nested to the given depth.
func nestedLists(depth int) []byte {
	b := []byte{fcList0}
	for range depth {
		b = appendSized([]byte{fcList32}, 1, b)
	}
	return b
}

// appendSized appends the 32-bit size and count of a compound value, followed by its items.
func appendSized(b []byte, count byte, items []byte) []byte {
	size := len(items) + 4
	return append(append(b, byte(size>>24), byte(size>>16), byte(size>>8), byte(size), 0, 0, 0, count), items...)
}

func TestCheckMessage(t *testing.T) {
	value := func(v string) []byte { return unhex(t, "00 53 77"+v) }
	for name, payload := range map[string][]byte{
		"nothing": nil, "no body": secProperties,
		"all sections": join(secHeader, secDelivery, secMessage, secProperties, secApp, secData, secData, secFooter),
		"sequences":    join(secSequence, secSequence), "a value": secValue,
		"an unknown type": value("00 a3 01 78 a1 01 78"), "deep": join(value(""), nestedLists(maxCheckDepth)),
		"invalid UTF-8":                             value("a1 01 ff"),
		"an array":                                  value("e0 04 02 50 01 02"),
		"an empty array":                            value("e0 02 00 40"),
		"an array of lists":                         value("e0 08 02 c0 01 00 03 01 50 01"),
		"an array of a described type":              value("e0 06 01 00 53 01 50 07"),
		"extra properties fields":                   unhex(t, "00 53 73 c0 0f 0e"+strings.Repeat("40", 14)),
		"a string as content-type":                  unhex(t, "00 53 73 c0 0a 07 40 40 40 40 40 40 a1 01 78"),
		"a symbol as key of application-properties": unhex(t, "00 53 74 c1 05 02 a3 01 78 40"),
	} {
		if err := CheckMessage(payload, true); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		compareStreamChecker(t, payload, 1)
		for cut := range payload {
			if err := CheckMessage(payload[:cut], false); err != nil {
				t.Errorf("the first %d bytes of %s: %v", cut, name, err)
				break
			}
		}
	}
	for reason, payload := range map[string][]byte{
		"expected a described type":                     []byte("hello"),
		"not a message section":                         join(secValue, unhex(t, "00 53 79 40")),
		"header: section is duplicated or out of order": join(secData, secHeader),
		"body: section is duplicated or out of order":   join(secData, secFooter, secData),
		"without an element constructor":                value("e0 01 00"),
		"expected binary":                               unhex(t, "00 53 75 a1 00"),
		"properties.to: expected string, found int":     unhex(t, "00 53 73 c0 05 03 40 40 54 07"),
		"properties.user-id: expected binary":           unhex(t, "00 53 73 c0 05 02 40 a1 01 78"),
		"application-properties: expected string":       unhex(t, "00 53 74 c1 04 02 54 07 40"),
		"string, found null":                            unhex(t, "00 53 74 c1 03 02 40 40"),
		"unknown format code 0x07":                      value("c0 03 01 07 07"),
		"map with an odd number of items":               value("c1 02 01 40"),
		"trailing bytes after the last item":            value("c0 03 01 40 40"),
		"body: truncated":                               value("c0 04 01 a1 09 78"),
		"nested deeper than 128":                        join(value(""), nestedLists(maxCheckDepth+1)),
		"too many zero-width array elements":            value("f0 00000005 7fffffff 40"),
		"array: item count exceeds":                     value("c0 09 01 e0 06 09 50 01 02 03 04"),
	} {
		reason = strings.TrimPrefix(reason, "array: ")
		compareStreamChecker(t, payload, 1)
		for _, whole := range []bool{true, false} {
			if err := CheckMessage(payload, whole); err == nil || !strings.Contains(err.Error(), reason) {
				t.Errorf("complete=%t: got %v, want %q", whole, err, reason)
			}
		}
	}
	if err := CheckMessage(bytes.TrimSuffix(secData, secData[len(secData)-1:]), true); err == nil {
		t.Error("a truncated complete message passed the check")
	}
}

// Array elements have no format code of their own, but still count towards the depth.
func TestCheckMessageBoundsArraysInArrays(t *testing.T) {
	arraysInside := func(depth int) []byte {
		b := []byte{fcUbyte, 7}
		for range depth {
			b = appendSized([]byte{fcArray32}, 1, b)
		}
		return join(unhex(t, "00 53 77"), b)
	}
	if err := CheckMessage(arraysInside(maxCheckDepth), true); err != nil {
		t.Error(err)
	}
	for _, depth := range []int{maxCheckDepth + 1, 1000} {
		if err := CheckMessage(arraysInside(depth), true); err == nil || !strings.Contains(err.Error(), "nested deeper than 128") {
			t.Errorf("%d arrays: %v", depth, err)
		}
	}
}
