package raft

import (
	"errors"
	"slices"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/snapshot"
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

func TestEnvelopeBytes(t *testing.T) {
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

func TestQuorumRange(t *testing.T) {
	for _, tc := range []struct {
		name               string
		clocks             []int64
		voters             int
		reached, notPassed int64
		ok                 bool
	}{
		{"one", []int64{100}, 1, 100, 100, true},
		{"one ahead", []int64{3700, 101, 100}, 3, 101, 101, true},
		{"one behind", []int64{1, 101, 100}, 3, 100, 100, true},
		{"one ahead, one unknown", []int64{3700, 100}, 3, 100, 3700, true},
		{"two unknown", []int64{102}, 3, 0, 0, false},
		{"four", []int64{4, 3, 2, 1}, 4, 2, 3, true},
		{"five", []int64{5, 4, 3, 2, 1}, 5, 3, 3, true},
		{"no voters", nil, 0, 0, 0, false},
	} {
		reached, notPassed, ok := quorumRange(tc.clocks, tc.voters)
		if reached != tc.reached || notPassed != tc.notPassed || ok != tc.ok {
			t.Errorf("%s: got %d, %d, %v; want %d, %d, %v", tc.name, reached, notPassed, ok, tc.reached, tc.notPassed, tc.ok)
		}
	}
}

// A replica that ran on while the quorum was down must not bring that time back into the group, which has recorded it
// as a jump.
func TestElapsedClockIgnoresOtherPositions(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		var isolated, restarted elapsedClock
		isolated.applied(position{1, 1, 1000})
		time.Sleep(time.Hour)
		restarted.applied(position{2, 1, 2000})
		restarted.adopt(isolated.report())
		isolated.applied(position{2, 1, 2000})
		if a, b := isolated.now(), restarted.now(); a != 2000 || b != 2000 {
			t.Errorf("elapsed times are %d and %d, want 2000", a, b)
		}
	})
}

// Under steady load, the required index lags the commit index by the allowed time.
func TestCommitHistory(t *testing.T) {
	p := commitHistory{lag: 600 * time.Millisecond}
	start := time.Now()
	for ms := 0; ms < 5000; ms += 50 {
		now, commit := start.Add(time.Duration(ms)*time.Millisecond), uint64(1000+5*ms) // 5000 entries per second
		minIndex := p.minIndex(now, commit)
		if ms >= 600 && (minIndex > commit-5*600 || minIndex < commit-5*800) {
			t.Fatalf("after %d ms: minIndex = %d with commit index %d", ms, minIndex, commit)
		}
		if ms < 600 && minIndex != commit {
			t.Fatalf("after %d ms: minIndex = %d, want the commit index", ms, minIndex)
		}
		if len(p.samples) > 12 {
			t.Fatalf("%d samples retained", len(p.samples))
		}
	}
}

// adaptAppend drops entries that the snapshot covers, and lowers the commit index to what the request proves.
func TestAdaptAppend(t *testing.T) {
	snap := snapshot.Point{Index: 100, Term: 3}
	for _, tc := range []struct {
		name                  string
		prev, term            uint64
		from, n               uint64 // the entries; term 3 up to index 100, then term 4
		first                 uint64 // of the log
		commit                uint64
		wantPrev, wantFrom, l uint64
		wantCommit            uint64
	}{
		{"heartbeat", 0, 0, 0, 0, 90, 0, 0, 0, 0, 0},
		{"in the log", 95, 3, 96, 10, 90, 200, 95, 96, 10, 105},
		{"after the snapshot", 110, 4, 111, 2, 90, 500, 110, 111, 2, 112},
		{"partly covered", 80, 3, 81, 30, 95, 500, 0, 101, 10, 110},
		{"wholly covered", 80, 3, 81, 10, 95, 500, 0, 0, 0, 90},
		{"at the snapshot, log starts after it", 100, 3, 101, 5, 101, 500, 0, 101, 5, 105},
		{"at the snapshot, of another term", 100, 2, 101, 5, 101, 500, 100, 101, 5, 105},
		{"from the start", 0, 0, 1, 16, 95, 500, 0, 0, 0, 16},
		{"empty log", 80, 3, 81, 30, 0, 500, 0, 101, 10, 110},
		{"nothing but the commit index", 80, 3, 0, 0, 95, 500, 0, 0, 0, 80},
	} {
		req := &hraft.AppendEntriesRequest{PrevLogEntry: tc.prev, PrevLogTerm: tc.term, LeaderCommitIndex: tc.commit}
		for i := range tc.n {
			l := &hraft.Log{Index: tc.from + i, Term: 3}
			if l.Index > 100 {
				l.Term = 4
			}
			req.Entries = append(req.Entries, l)
		}
		adaptAppend(req, tc.first, snap)
		var from uint64
		if len(req.Entries) > 0 {
			from = req.Entries[0].Index
		}
		if req.PrevLogEntry != tc.wantPrev || from != tc.wantFrom || uint64(len(req.Entries)) != tc.l ||
			req.LeaderCommitIndex != tc.wantCommit {
			t.Errorf("%s: prev %d, %d entries from %d, commit %d", tc.name, req.PrevLogEntry, len(req.Entries), from, req.LeaderCommitIndex)
		}
	}
	wrong := &hraft.AppendEntriesRequest{PrevLogEntry: 98, PrevLogTerm: 3,
		Entries: []*hraft.Log{{Index: 99, Term: 3}, {Index: 100, Term: 2}, {Index: 101, Term: 4}}}
	adaptAppend(wrong, 101, snap)
	if len(wrong.Entries) != 3 {
		t.Error("entries that conflict with the snapshot were dropped")
	}
}
