package amqp

import (
	"bytes"
	"reflect"
	"testing"
)

// commonHeaders are encodings that the fast path must handle.
var commonHeaders = []struct{ name, bytes string }{
	{"empty", "00 53 70 45"},
	{"durable", "00 53 70 c0 02 01 41"},
	{"durable in a list32", "00 53 70 d0 00000005 00000001 41"},
	{"priority", "00 53 70 d0 00000007 00000002 40 5007"},
	{"explicit defaults", "00 53 70 c0 07 05 42 5004 40 42 43"},
	{"all fields", "00 53 70 c0 0b 05 41 5009 700000ea60 41 43"},
}

// compareHeaderDecoders checks that Sections.Header returns the same header and error as the general decoder. section may be
// invalid.
func compareHeaderDecoders(t *testing.T, section []byte) {
	t.Helper()
	if len(section) == 0 {
		return
	}
	var want Header
	var wantErr error
	r := reader{b: section}
	want.decode(&r)
	if r.err != nil {
		want, wantErr = Header{}, r.err
	}
	s := Sections{payload: section}
	s.spans[SectionHeader].End = len(section)
	if got, err := s.Header(); got != want || !reflect.DeepEqual(err, wantErr) {
		t.Fatalf("%x is read as %+v, %v; the general decoder returns %+v, %v", section, got, err, want, wantErr)
	}
}

func TestCommonHeadersTakeTheFastPath(t *testing.T) {
	for _, c := range commonHeaders {
		if h := DefaultHeader(); !h.decodeCommon(unhex(t, c.bytes)) {
			t.Errorf("%s: the fast path does not handle %s", c.name, c.bytes)
		}
	}
}

// The inputs are the common headers with every value of every byte, cut off at every length.
func TestHeaderDecodersAgreeOnDamagedHeaders(t *testing.T) {
	for _, c := range commonHeaders {
		original := unhex(t, c.bytes)
		for at := range original {
			section := bytes.Clone(original)
			for value := range 256 {
				section[at] = byte(value)
				for end := at + 1; end <= len(section); end++ {
					compareHeaderDecoders(t, section[:end])
				}
			}
		}
	}
}

// The inputs are all lists of up to five of the values below, with a correct and an incorrect count.
func TestHeaderDecodersAgreeOnAllFieldTypes(t *testing.T) {
	values := [][]byte{{fcNull}, {fcTrue}, {fcFalse}, {fcUbyte, 9}, {fcUint0}, {fcSmallUint, 7}, {fcUint, 1, 2, 3, 4}}
	var extend func(items []byte, count byte)
	extend = func(items []byte, count byte) {
		for _, claimed := range []byte{count, count + 1} {
			start := []byte{fcDescribed, fcSmallUlong, byte(CodeHeader), fcList8, byte(len(items) + 1), claimed}
			compareHeaderDecoders(t, join(start, items))
		}
		if count == 5 {
			return
		}
		for _, value := range values {
			extend(join(items, value), count+1)
		}
	}
	extend(nil, 0)
}
