package storage

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// checkLog compares a log with the expected entries.
func checkLog(t *testing.T, l *Log, want []Entry) {
	t.Helper()
	var first, last, term uint64
	var bytes int64
	if n := len(want); n > 0 {
		first, last, term = want[0].Index, want[n-1].Index, want[n-1].Term
	}
	for _, w := range want {
		bytes += int64(entrySize(&w))
		e, err := l.Entry(w.Index)
		if err != nil || e.Term != w.Term || string(e.Data) != string(w.Data) {
			t.Fatalf("entry %d: %+v %v, want term %d %q", w.Index, e, err, w.Term, w.Data)
		}
	}
	i, tm := l.last, l.lastTerm
	if l.First() != first || l.Last() != last || i != last || tm != term {
		t.Fatalf("log %d..%d (term %d), want %d..%d (term %d)", l.First(), i, tm, first, last, term)
	}
	if l.Bytes() != bytes {
		t.Fatalf("log has %d bytes, want %d", l.Bytes(), bytes)
	}
	var after int64
	for i := len(want); i >= 0; i-- { // i is the first entry counted in after
		index := last - uint64(len(want)-i)
		if got := l.BytesAfter(index); got != after {
			t.Fatalf("%d bytes after entry %d, want %d", got, index, after)
		}
		for _, b := range []int64{after, after - 1} {
			fit := len(want) - i
			if b < after && fit > 0 {
				fit--
			}
			if got := l.EntriesWithin(b); got != uint64(fit) {
				t.Fatalf("%d entries within %d bytes, want %d", got, b, fit)
			}
		}
		if i > 0 {
			after += int64(entrySize(&want[i-1]))
		}
	}
	for _, i := range []uint64{0, first - 1, last + 1, last + 1000} {
		if _, err := l.Entry(i); i != first && err != ErrNotFound {
			t.Fatalf("entry %d: %v", i, err)
		}
	}
	if err := l.Damage(); err != nil {
		t.Fatal(err)
	}
}

// Each case is checked three times: with the entry cache, without it, and after reopening.
func TestAppendsAndTruncationsLeaveTheExpectedEntries(t *testing.T) {
	type step func(t *testing.T, l *Log)
	app := func(first, last, term uint64) step {
		return func(t *testing.T, l *Log) { must(t, l.Append(run(first, last, term))) }
	}
	before := func(i uint64) step { return func(t *testing.T, l *Log) { must(t, l.TruncateBefore(i)) } }
	from := func(i uint64) step { return func(t *testing.T, l *Log) { must(t, l.TruncateFrom(i)) } }
	probe := func(t *testing.T, l *Log) { must(t, l.Probe()) }
	for name, c := range map[string]struct {
		steps []step
		want  []Entry
	}{
		"append":                   {[]step{app(1, 3, 1), app(4, 6, 2)}, append(run(1, 3, 1), run(4, 6, 2)...)},
		"start at any index":       {[]step{app(100, 103, 7)}, run(100, 103, 7)},
		"replace a tail":           {[]step{app(1, 9, 1), from(5), app(5, 6, 2)}, append(run(1, 4, 1), run(5, 6, 2)...)},
		"replace a tail, append":   {[]step{app(1, 9, 1), from(5), app(5, 6, 2), app(7, 12, 2)}, append(run(1, 4, 1), run(5, 12, 2)...)},
		"probe twice":              {[]step{app(1, 9, 1), probe, probe}, run(1, 9, 1)},
		"replace all":              {[]step{app(3, 9, 1), from(3), app(3, 4, 2)}, run(3, 4, 2)},
		"replace from below":       {[]step{app(3, 9, 1), from(2), app(2, 4, 2)}, run(2, 4, 2)},
		"truncate tail":            {[]step{app(1, 9, 1), from(5)}, run(1, 4, 1)},
		"truncate tail, append":    {[]step{app(1, 9, 1), from(5), app(5, 5, 3)}, append(run(1, 4, 1), run(5, 5, 3)...)},
		"truncate across segments": {[]step{app(1, 3, 1), probe, app(4, 6, 1), probe, app(7, 9, 1), from(3)}, run(1, 2, 1)},
		"truncate at a segment":    {[]step{app(1, 3, 1), probe, app(4, 6, 1), probe, from(4)}, run(1, 3, 1)},
		"trim all, restart below":  {[]step{app(1, 9, 1), before(10), app(5, 6, 2)}, run(5, 6, 2)},
		"truncate past the end":    {[]step{app(1, 4, 1), from(5)}, run(1, 4, 1)},
		"truncate all":             {[]step{app(1, 4, 1), from(1)}, nil},
		"truncate all, restart":    {[]step{app(1, 4, 1), from(1), app(50, 51, 2)}, run(50, 51, 2)},
		"trim head":                {[]step{app(1, 9, 1), before(4)}, run(4, 9, 1)},
		"trim head twice":          {[]step{app(1, 9, 1), before(4), probe, before(6), probe, app(10, 11, 1)}, run(6, 11, 1)},
		"trim empty log":           {[]step{before(4)}, nil},
		"trim past the end":        {[]step{app(1, 9, 1), before(10)}, nil},
		"trim all, restart":        {[]step{app(1, 9, 1), before(10), app(21, 22, 3)}, run(21, 22, 3)},
		"trim head, truncate tail": {[]step{app(1, 9, 1), before(4), probe, from(7)}, run(4, 6, 1)},
		"trim head, replace all":   {[]step{app(1, 9, 1), before(4), from(4), app(4, 5, 2)}, run(4, 5, 2)},
		"trim head, truncate all":  {[]step{app(1, 9, 1), before(4), from(2), app(2, 3, 2)}, run(2, 3, 2)},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := testConfig(vfs.NewMem(), "d")
			s := openTest(t, cfg)
			other := run(1, 5, 9)
			must(t, s.Log(6).Append(other))
			must(t, s.Log(8).Append(other))
			for _, step := range c.steps {
				step(t, s.Log(7))
			}
			checkLog(t, s.Log(7), c.want)
			s.Log(7).recent = recentEntries{}
			checkLog(t, s.Log(7), c.want)
			must(t, s.Close())
			s = openTest(t, cfg)
			checkLog(t, s.Log(7), c.want)
			checkLog(t, s.Log(6), other)
			checkLog(t, s.Log(8), other)
			must(t, s.Close())
		})
	}
}

func TestAppendRejectsInvalidEntries(t *testing.T) {
	s := openTest(t, testConfig(vfs.NewMem(), "d"))
	defer func() { must(t, s.Close()) }()
	l := s.Log(1)
	must(t, l.Append(run(5, 8, 3)))
	for name, c := range map[string]struct {
		entries []Entry
		want    error
	}{
		"a gap":               {run(10, 11, 3), ErrGap},
		"a gap inside":        {append(run(9, 9, 3), run(11, 11, 3)...), ErrGap},
		"index 0":             {run(0, 0, 3), ErrGap},
		"a lower term":        {run(9, 9, 2), ErrTermBackwards},
		"a lower term inside": {append(run(9, 9, 4), run(10, 10, 3)...), ErrTermBackwards},
		"an existing entry":   {run(8, 8, 3), ErrGap},
		"nothing":             {nil, nil},
	} {
		t.Run(name, func(t *testing.T) {
			if err := l.Append(c.entries); !errors.Is(err, c.want) {
				t.Fatalf("%v, want %v", err, c.want)
			}
			checkLog(t, l, run(5, 8, 3))
		})
	}
	if err := s.Err(); err != nil {
		t.Fatalf("a rejected Append failed the Store: %v", err)
	}
}

func TestEntryKeepsItsFieldsAcrossAReopen(t *testing.T) {
	cfg := testConfig(vfs.NewMem(), "d")
	s := openTest(t, cfg)
	at := time.Now()
	want := []Entry{
		{Index: 1, Term: 1, Type: 3, Data: []byte("data"), Extensions: []byte("ext"), AppendedAt: at},
		{Index: 2, Term: 1, Extensions: []byte("only ext")},
		{Index: 3, Term: 1, Data: bytes.Repeat([]byte{1}, 3<<20), AppendedAt: time.Unix(0, 0)},
		{Index: 4, Term: 2},
	}
	must(t, s.Log(1).Append(want))
	for _, again := range []bool{false, true} {
		if again {
			must(t, s.Close())
			s = openTest(t, cfg)
		}
		for _, w := range want {
			e, err := s.Log(1).Entry(w.Index)
			must(t, err)
			if e.Type != w.Type || !bytes.Equal(e.Data, w.Data) || !bytes.Equal(e.Extensions, w.Extensions) ||
				!e.AppendedAt.Equal(w.AppendedAt) || e.AppendedAt.IsZero() != w.AppendedAt.IsZero() {
				t.Fatalf("reopened %v: entry %d is %+v", again, w.Index, e)
			}
		}
	}
	must(t, s.Close())
}

func TestVoteAndTermPersistAndNeverGoBack(t *testing.T) {
	cfg := testConfig(vfs.NewMem(), "d")
	s := openTest(t, cfg)
	l := s.Log(1)
	if _, _, ok := l.Vote(); ok || l.Term() != 0 {
		t.Fatal("a new log has voted")
	}
	must(t, l.SetTerm(5))
	must(t, l.SetVote(7, "n2"))
	if l.Term() != 7 {
		t.Fatalf("term %d after a vote in 7", l.Term())
	}
	if err := l.SetTerm(6); !errors.Is(err, ErrTermBackwards) {
		t.Fatalf("term 6 after 7: %v", err)
	}
	if err := l.SetVote(6, "n3"); !errors.Is(err, ErrTermBackwards) {
		t.Fatalf("vote in 6 after 7: %v", err)
	}
	must(t, l.SetTerm(9))
	must(t, s.Close())
	s = openTest(t, cfg)
	defer func() { must(t, s.Close()) }()
	term, candidate, ok := s.Log(1).Vote()
	if s.Log(1).Term() != 9 || term != 7 || candidate != "n2" || !ok {
		t.Fatalf("term %d vote %d %q %v", s.Log(1).Term(), term, candidate, ok)
	}
}

// Callers compare ErrNotFound with ==, so it must not be wrapped.
func TestNotFoundIsNotWrapped(t *testing.T) {
	s := openTest(t, testConfig(vfs.NewMem(), "d"))
	defer func() { must(t, s.Close()) }()
	if _, err := s.Log(1).Entry(1); err != ErrNotFound {
		t.Fatal(err)
	}
	must(t, s.Log(1).Append(run(1, 1, 1)))
	if _, err := s.Log(1).Entry(2); err != ErrNotFound {
		t.Fatal(err)
	}
	st := stateOf(t, s, 1)
	if _, err := st.Get([]byte("no")); err != ErrNotFound {
		t.Fatal(err)
	}
	if _, err := st.SnapshotRecord(); err != ErrNotFound {
		t.Fatal(err)
	}
	if err := s.Err(); err != nil {
		t.Fatal(err)
	}
}

func TestRecentEntriesStayWithinTheirBytes(t *testing.T) {
	cfg := testConfig(vfs.NewMem(), "d")
	cfg.EntryCache = 100 << 10
	s := openTest(t, cfg)
	defer func() { must(t, s.Close()) }()
	l := s.Log(1)
	for i := uint64(1); i <= 500; i++ {
		must(t, l.Append([]Entry{{Index: i, Term: 1, Data: make([]byte, int(i*37%5000))}}))
		var sum int64
		for _, e := range l.recent.entries[l.recent.skip:] {
			sum += cachedSize(&e)
		}
		if sum != l.recent.bytes || sum > cfg.EntryCache {
			t.Fatalf("after %d: %d bytes, counted %d", i, sum, l.recent.bytes)
		}
		if _, ok := l.recent.get(i); !ok {
			t.Fatalf("the newest entry %d is not there", i)
		}
	}
	if len(l.recent.entries) > 400 {
		t.Fatalf("the cache has grown to %d slots", len(l.recent.entries))
	}
	must(t, l.Append([]Entry{{Index: 501, Term: 1, Data: make([]byte, cfg.EntryCache)}}))
	if _, ok := l.recent.get(501); ok || l.recent.bytes != 0 {
		t.Fatalf("an entry larger than the limit is cached: %d bytes", l.recent.bytes)
	}
	if e, err := l.Entry(501); err != nil || len(e.Data) != int(cfg.EntryCache) {
		t.Fatal(err)
	}
}

func TestGroupsAppendConcurrently(t *testing.T) {
	s := openTest(t, testConfig(vfs.NewMem(), "d"))
	defer func() { must(t, s.Close()) }()
	done := make(chan error)
	for g := range uint32(8) {
		go func() {
			var err error
			for i := uint64(1); i <= 50 && err == nil; i++ {
				err = s.Log(g).Append([]Entry{{Index: i, Term: 1, Data: fmt.Append(nil, i)}})
			}
			done <- err
		}()
	}
	for range 8 {
		must(t, Await(t, "the appends", done))
	}
	for g := range uint32(8) {
		if s.Log(g).Last() != 50 {
			t.Fatalf("group %d ends at %d", g, s.Log(g).Last())
		}
	}
}

// The cache is too small for any entry, so readers cannot rely on it.
func TestStartedAppendIsReadableBeforeItIsWritten(t *testing.T) {
	cfg := testConfig(vfs.NewMem(), "d")
	cfg.EntryCache = 1
	s := openTest(t, cfg)
	l := s.Log(7)
	for _, entries := range [][]Entry{run(1, 2, 1), run(3, 4, 1)} {
		finish, err := l.StartAppend(entries)
		must(t, err)
		size := l.Bytes()
		if written := l.list.unsealed().bytesFrom(entries[0].Index); written != 0 {
			t.Errorf("StartAppend has written %d bytes", written)
		}
		if last := entries[1].Index; l.First() != 1 || l.Last() != last {
			t.Errorf("log %d..%d, want 1..%d", l.First(), l.Last(), last)
		}
		for _, want := range entries {
			if e, err := l.Entry(want.Index); err != nil || !bytes.Equal(e.Data, want.Data) {
				t.Errorf("entry %d: %q, %v, want %q", want.Index, e.Data, err, want.Data)
			}
		}
		if _, err := s.scrub(); err != nil {
			t.Errorf("scrub: %v", err)
		}
		finish()
		if l.Bytes() != size {
			t.Errorf("the log had %d bytes before the write, and has %d after it", size, l.Bytes())
		}
	}
	must(t, l.TruncateFrom(4))
	checkLog(t, l, run(1, 3, 1))
}
