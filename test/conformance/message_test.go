//go:build e2e

package conformance

import (
	"bytes"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// skipValue returns the bytes after the first encoded value, using only format codes (1.2).
func skipValue(t testing.TB, b []byte) (rest []byte) {
	t.Helper()
	if len(b) == 0 {
		t.Fatal("missing value")
	}
	if b[0] == 0 {
		return skipValue(t, skipValue(t, b[1:]))
	}
	code, b := b[0], b[1:]
	n := 0
	switch code >> 4 {
	case 0x4:
	case 0x5:
		n = 1
	case 0x6:
		n = 2
	case 0x7:
		n = 4
	case 0x8:
		n = 8
	case 0x9:
		n = 16
	case 0xa, 0xc, 0xe:
		n = 1 + int(b[0])
	case 0xb, 0xd, 0xf:
		n = 4 + int(b[0])<<24 + int(b[1])<<16 + int(b[2])<<8 + int(b[3])
	default:
		t.Fatalf("1.2: unknown format code 0x%x", code)
	}
	if len(b) < n {
		t.Fatalf("1.2: got %d bytes, want %d", len(b), n)
	}
	return b[n:]
}

// section is an encoded message section.
type section struct {
	code byte
	all  []byte // including the descriptor
	body []byte
}

// sections splits a message. It recognizes only one-byte numeric descriptor codes, which is enough for the sections
// before the bare message.
func sections(t testing.TB, message []byte) []section {
	t.Helper()
	var all []section
	for b := message; len(b) > 0; {
		rest := skipValue(t, b)
		s := section{all: b[:len(b)-len(rest)]}
		descriptor := skipValue(t, b[1:])
		s.body = descriptor[:len(descriptor)-len(rest)]
		switch {
		case b[1] == 0x53:
			s.code = b[2]
		case b[1] == 0x80:
			s.code = b[9]
		}
		all, b = append(all, s), rest
	}
	return all
}

// bare returns the message without its header and annotations (3.2).
func bare(t testing.TB, message []byte) []byte {
	t.Helper()
	var b []byte
	for _, s := range sections(t, message) {
		if s.code < 0x70 || s.code > 0x72 {
			b = append(b, s.all...)
		}
	}
	return b
}

// sameBare reports whether got consists of sent, optionally preceded by a header and annotations.
func sameBare(got, sent []byte) bool {
	if !bytes.HasSuffix(got, sent) {
		return false
	}
	before := got[:len(got)-len(sent)]
	return len(before) == 0 || (before[0] == 0 && (before[1] == 0x53 || before[1] == 0x80))
}

// sameText reports whether two messages have the same single data section. It tolerates a target that re-encodes
// messages, which only the tests of 3.2 check.
func sameText(got, sent []byte) bool {
	if sameBare(got, sent) {
		return true
	}
	g, err := amqp.DecodeMessage(got)
	s, _ := amqp.DecodeMessage(sent)
	return err == nil && len(g.Data) == 1 && bytes.Equal(g.Data[0], s.Data[0])
}
