package storage_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func open(t testing.TB, cfg storage.Config) *storage.Store {
	t.Helper()
	s, err := storage.Open(t.Context(), cfg)
	must(t, err)
	return s
}

func stateOf(t testing.TB, s *storage.Store, group uint32) *storage.State {
	t.Helper()
	st, err := s.State(group)
	must(t, err)
	return st
}

// model is the expected content of one group, according to the calls that have returned.
type model struct {
	group      uint32
	entries    []storage.Entry // since the log was last empty; those before first may reappear after a crash
	first      uint64
	term       uint64
	voteTerm   uint64
	vote       string
	generation uint32

	commits []uint64 // applied indexes, in order
	durable uint64   // the applied index after a crash is at least this
	record  uint64   // index of the snapshot record
}

func (m model) clone() model {
	m.entries = append([]storage.Entry(nil), m.entries...)
	m.commits = append([]uint64(nil), m.commits...)
	return m
}

func (m *model) last() uint64 {
	if len(m.entries) == 0 {
		return 0
	}
	return m.entries[len(m.entries)-1].Index
}

func (m *model) truncateFrom(i uint64) {
	for len(m.entries) > 0 && m.last() >= i {
		m.entries = m.entries[:len(m.entries)-1]
	}
	if m.last() < m.first {
		m.entries, m.first = nil, 0
	}
}

// contents returns the state after the commits up to index. Each commit writes one of ten keys, and some delete a
// range.
func (m *model) contents(index uint64) map[string]string {
	all := make(map[string]string)
	for _, n := range m.commits {
		if n > index {
			break
		}
		write(n, func(k, v string) { all[k] = v }, func(lo, hi string) {
			maps.DeleteFunc(all, func(k, _ string) bool { return lo <= k && k < hi })
		})
	}
	return all
}

func write(n uint64, set func(k, v string), remove func(lo, hi string)) {
	if n%7 == 0 {
		remove(fmt.Sprint("k", n%10), fmt.Sprint("k", n%10+3))
	}
	set(fmt.Sprint("k", n%10), fmt.Sprintf("%04096d", n))
}

// driver runs random operations on a Store and updates the models.
type driver struct {
	t      *testing.T
	rng    *rand.Rand
	s      *storage.Store
	groups []*model
	prefer int // the kind of step to choose more often
}

// stepKinds maps the first word of a crash point to the kind of step that reaches it.
var stepKinds = map[string]int{
	"term": 0, "vote": 2, "append": 3, "truncate": 10, "segment": 13, "list": 10, "flush": 14, "record": 15, "reseed": 16, "commit": 19,
}

// step runs one operation, and returns the group's model before and after it. If the power fails during the step,
// either is valid.
func (p *driver) step() (before model, m *model) {
	m = p.groups[p.rng.IntN(len(p.groups))]
	before = m.clone()
	t, l, st := p.t, p.s.Log(m.group), stateOf(p.t, p.s, m.group)
	kind := p.rng.IntN(20)
	if p.rng.IntN(4) == 0 {
		kind = p.prefer
	}
	switch kind {
	case 0, 1:
		m.term += uint64(p.rng.IntN(3))
		must(t, l.SetTerm(m.term))
	case 2:
		m.term++
		m.voteTerm, m.vote = m.term, fmt.Sprint("n", p.rng.IntN(5))
		must(t, l.SetVote(m.voteTerm, m.vote))
	case 3, 4, 5, 6, 7, 8, 9:
		p.append(m)
	case 10: // truncate a conflicting tail
		if len(m.entries) > 0 {
			i := m.last() + 1 - uint64(p.rng.IntN(len(m.entries)+1))
			m.truncateFrom(i)
			must(t, l.TruncateFrom(i))
		}
	case 11, 12:
		if len(m.entries) > 0 {
			i := m.first + uint64(p.rng.IntN(len(m.entries)+1))
			m.first = max(m.first, i)
			if i > m.last() {
				m.entries, m.first = nil, 0
			}
			must(t, l.TruncateBefore(i))
		}
	case 13:
		must(t, l.Probe())
	case 14:
		must(t, st.Flush(t.Context()))
		m.durable = st.Applied()
	case 15:
		m.record = st.Applied() + uint64(p.rng.IntN(2))
		must(t, st.PutSnapshotRecord(t.Context(), storage.SnapshotRecord{Index: m.record, Term: m.term}))
		m.durable = max(m.durable, m.record)
	case 16:
		m.entries, m.first, m.term, m.voteTerm, m.vote = nil, 0, 0, 0, ""
		m.generation++
		must(t, l.Reseed())
	default:
		for range 1 + p.rng.IntN(8) {
			p.commit(m, st)
		}
	}
	return before, m
}

func (p *driver) append(m *model) {
	from := m.last() + 1
	if len(m.entries) == 0 {
		from = 1 + uint64(p.rng.IntN(100))
		m.first = from
	}
	var add []storage.Entry
	for i := from; i < from+1+uint64(p.rng.IntN(6)); i++ {
		add = append(add, storage.Entry{Index: i, Term: m.term, Data: fmt.Appendf(nil, "%d/%d/%0*d", i, m.term, p.rng.IntN(9000), 1)})
	}
	m.entries = append(m.entries, add...)
	must(p.t, p.s.Log(m.group).Append(add))
}

func (p *driver) commit(m *model, st *storage.State) {
	n := st.Applied() + 1 + uint64(p.rng.IntN(2))
	b := st.NewBatch()
	defer b.Close()
	write(n, func(k, v string) { b.Set([]byte(k), []byte(v)) }, func(lo, hi string) { b.DeleteRange([]byte(lo), []byte(hi)) })
	m.commits = append(m.commits, n)
	must(p.t, b.Commit(n))
}

// verify compares a reopened Store with a model.
func verify(s *storage.Store, m *model) error {
	if err := verifyLog(s.Log(m.group), m); err != nil {
		return err
	}
	return verifyState(s, m)
}

func verifyLog(l *storage.Log, m *model) error {
	term, vote, _ := l.Vote()
	switch {
	case l.Damage() != nil:
		return l.Damage()
	case l.Last() != m.last():
		return fmt.Errorf("Last() = %d, want %d", l.Last(), m.last())
	case l.First() > m.first || (len(m.entries) > 0 && l.First() < m.entries[0].Index):
		return fmt.Errorf("First() = %d, want %d", l.First(), m.first)
	case l.Generation() != m.generation || l.Term() != m.term || term != m.voteTerm || vote != m.vote:
		return fmt.Errorf("got generation %d, term %d, vote %d %s; want %d, %d, %d %s",
			l.Generation(), l.Term(), term, vote, m.generation, m.term, m.voteTerm, m.vote)
	}
	for _, want := range m.entries {
		e, err := l.Entry(want.Index)
		switch {
		case want.Index < l.First():
			if err != storage.ErrNotFound {
				return fmt.Errorf("entry %d before the first index: got %v, want ErrNotFound", want.Index, err)
			}
		case err != nil || e.Term != want.Term || string(e.Data) != string(want.Data):
			return fmt.Errorf("entry %d: term %d %.20q %v, want term %d %.20q", want.Index, e.Term, e.Data, err, want.Term, want.Data)
		}
	}
	if _, err := l.Entry(m.last() + 1); err != storage.ErrNotFound {
		return fmt.Errorf("entry after the last index: got %v, want ErrNotFound", err)
	}
	return nil
}

func verifyState(s *storage.Store, m *model) error {
	st, err := s.State(m.group)
	if err != nil {
		return err
	}
	if st.Applied() < m.durable {
		return fmt.Errorf("applied %d, but %d was durable", st.Applied(), m.durable)
	}
	got := make(map[string]string)
	if err := st.Scan(nil, nil, func(k, v []byte) bool { got[string(k)] = string(v); return true }); err != nil {
		return err
	}
	if !maps.Equal(got, m.contents(st.Applied())) {
		return fmt.Errorf("the state at index %d differs from the model", st.Applied())
	}
	r, err := st.SnapshotRecord()
	if errors.Is(err, storage.ErrNotFound) {
		err = nil
	}
	if r.Index < m.record {
		return fmt.Errorf("snapshot record at %d, but %d was durable", r.Index, m.record)
	}
	return err
}

// syncModel removes from the model what the crash has legitimately lost.
func syncModel(s *storage.Store, st *storage.State, m *model) {
	for len(m.commits) > 0 && m.commits[len(m.commits)-1] > st.Applied() {
		m.commits = m.commits[:len(m.commits)-1]
	}
	m.durable = st.Applied()
	l := s.Log(m.group)
	for len(m.entries) > 0 && m.entries[0].Index < l.First() {
		m.entries = m.entries[1:]
	}
	m.first = l.First()
}

// The power fails at each crash point, three times in a row. Every operation that returned must survive, and the
// interrupted one must be atomic.
func TestPowerLossPreservesCompletedWrites(t *testing.T) {
	testenv.Slow(t)
	points := []string{
		"append.before", "append.written", "append.synced", "term.before", "term.synced", "vote.before", "vote.written", "vote.synced",
		"truncate.marked", "segment.sealed", "list.before", "list.synced",
		"commit.before", "commit.done", "flush.before", "flush.done", "record.committed", "record.durable",
		"reseed.marked", "reseed.discarded", "reseed.done",
	}
	const seeds = 3
	for _, point := range points {
		for seed := range testenv.Seeds(seeds) {
			t.Run(fmt.Sprintf("%s/%d", point, seed), func(t *testing.T) {
				t.Parallel()
				runCrashes(t, point, seed)
			})
		}
	}
}

func runCrashes(t *testing.T, point string, seed uint64) {
	fs := storagetest.New()
	word, _, _ := strings.Cut(point, ".")
	p := &driver{t: t, rng: rand.New(rand.NewPCG(seed, 99)), groups: []*model{{group: 0}, {group: 7}, {group: 1<<32 - 1}},
		prefer: stepKinds[word]}
	for round := range uint64(3) {
		cfg := storagetest.Config(t, fs, "data")
		cfg.SegmentBytes, cfg.CollectInterval = 32<<10, time.Hour // only the steps may reach a crash point
		p.s = open(t, cfg)
		for _, m := range p.groups {
			if err := verify(p.s, m); err != nil {
				t.Fatalf("round %d, group %d (%d..%d, term %d): %v", round, m.group, m.first, m.last(), m.term, err)
			}
			syncModel(p.s, stateOf(t, p.s, m.group), m)
		}
		for range p.rng.IntN(60) {
			p.step()
		}
		crashed := fs.CrashAt(point, p.rng.IntN(4), []int{0, 50, 95}[p.rng.IntN(3)], seed)
		var before model
		var m *model
		var next *storagetest.FS
		for tries := 0; next == nil; tries++ {
			if tries > 3000 {
				t.Fatalf("point %s is never reached", point)
			}
			before, m = p.step()
			select {
			case next = <-crashed:
			default:
			}
		}
		must(t, p.s.Close())
		fs = next
		// The interrupted step either happened or did not, so one of the two models must match.
		p.s = open(t, storagetest.Config(t, fs, "data"))
		if err := verify(p.s, m); err != nil {
			if err2 := verify(p.s, &before); err2 != nil {
				t.Fatalf("round %d, group %d matches neither model\nafter the step: %v\nbefore the step: %v", round, m.group, err, err2)
			}
			*m = before
		}
		fs = fs.Crash(0, seed) // the recovered state must be durable
		must(t, p.s.Close())
	}
}

func TestKillLosesOnlyUnflushedState(t *testing.T) {
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	must(t, s.Log(1).Append([]storage.Entry{{Index: 1, Term: 1, Data: []byte("x")}}))
	st := stateOf(t, s, 1)
	b := st.NewBatch()
	b.Set([]byte("k"), []byte("1"))
	must(t, b.Commit(1))
	must(t, st.Flush(context.Background()))
	b.Set([]byte("k"), []byte("2"))
	must(t, b.Commit(2))
	if d, err := st.DurableApplied(); err != nil || d != 1 || st.Applied() != 2 {
		t.Fatalf("durable %d applied %d %v", d, st.Applied(), err)
	}
	killed := fs.Kill()
	must(t, s.Close())
	s = open(t, storagetest.Config(t, killed, "data"))
	defer func() { must(t, s.Close()) }()
	v, err := stateOf(t, s, 1).Get([]byte("k"))
	if err != nil || string(v) != "1" || stateOf(t, s, 1).Applied() != 1 || s.Log(1).Last() != 1 {
		t.Fatalf("%s %v applied %d last %d", v, err, stateOf(t, s, 1).Applied(), s.Log(1).Last())
	}
}
