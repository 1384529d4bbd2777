package raft

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestPositionAccepts(t *testing.T) {
	at := position{term: 5, n: 3, clock: 1000}
	for _, tc := range []struct {
		name  string
		entry uint64
		e     envelope
		want  bool
	}{
		{"next of the term", 5, envelope{term: 5, n: 4}, true},
		{"repeated", 5, envelope{term: 5, n: 3}, false},
		{"hole", 5, envelope{term: 5, n: 5}, false},
		{"first of a newer term", 7, envelope{term: 7, n: 1}, true},
		{"second of a newer term", 7, envelope{term: 7, n: 2}, false},
		{"proposed in one term, logged in another", 7, envelope{term: 5, n: 4}, false},
		{"of an older term", 4, envelope{term: 4, n: 1}, false},
	} {
		if got := at.accepts(tc.entry, tc.e); got != tc.want {
			t.Errorf("%s: accepts = %v", tc.name, got)
		}
	}
	if got := at.next(envelope{term: 5, n: 4, time: 900}); got != (position{5, 4, 1000}) {
		t.Errorf("time went backwards: %+v", got)
	}
}

func TestEnvelopeAndPositionParseOnlyFromValidBytes(t *testing.T) {
	e := envelope{1, 2, -3, entryRoster}
	b := e.append(nil)
	if got, err := parseEnvelope(b); err != nil || got != e {
		t.Errorf("read %+v, %v", got, err)
	}
	newer := slices.Clone(b)
	newer[0]++
	for name, bad := range map[string][]byte{"none": nil, "short": b[:len(b)-1], "long": append(slices.Clone(b), 0),
		"newer version": newer} {
		if _, err := parseEnvelope(bad); !errors.Is(err, errEnvelope) {
			t.Errorf("%s: %v", name, err)
		}
	}
	p := position{4, 5, 6}
	if got, err := parsePosition(p.append(nil)); err != nil || got != p {
		t.Errorf("read %+v, %v", got, err)
	}
}

// Any envelope or position that parses encodes to the same bytes.
func FuzzEnvelope(f *testing.F) {
	f.Add(envelope{1, 2, -3, entryCommand}.append(nil))
	f.Add([]byte{})
	f.Add([]byte{2})
	f.Fuzz(func(t *testing.T, b []byte) {
		testenv.LimitCost(t, len(b))
		e, err := parseEnvelope(b)
		if err == nil && !bytes.Equal(e.append(nil), b) {
			t.Fatalf("%x is read as %+v", b, e)
		}
		if e.kind != entryCommand {
			return // positions do not store this flag
		}
		p, perr := parsePosition(b)
		if (err == nil) != (perr == nil) || (err == nil && !bytes.Equal(p.append(nil), b)) {
			t.Fatalf("%x is read as position %+v, %v", b, p, perr)
		}
		if err == nil && p.next(e).clock < p.clock {
			t.Fatal("time went backwards")
		}
	})
}
