package storage

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// This file finds out which payloads in the log are still needed, so that the garbage collector can free the rest, and an export
// can skip them.
//
// A payload is a range of bytes in a log entry. The state database does not have to copy a payload. Instead it stores a
// reference, which is a key whose value starts with a Pointer to the payload. A payload is live while a reference to the payload
// exists. The last eight bytes of a reference's key are its number. References whose keys differ only in the number form a
// series.
//
// Reference counting would add a read and a write for each deleted reference, because references are deleted by key range,
// without being read. Instead each log entry has one summary, which lists the key ranges of the references that were created for
// the entry. Reading these ranges yields the entry's live payloads. If all the references have been deleted, that takes one seek
// per range.
//
// A summary is encoded as:
//
//	layoutVersion | count of references | sum of their payload lengths | one range for each series
//	range:  length of the series' key prefix | key prefix | first number | last number
//
// layoutVersion is one byte, and the other integers are uvarints.
//
// For example, an entry has three payloads. Series A refers to all three with the numbers 100 to 102, and series B refers to two
// with the numbers 7 and 8. The summary lists 5 references, A 100-102 and B 7-8. After all references but B 8 are deleted,
// reading the two ranges finds only B 8, so one payload is live.
//
// A later entry can add references to an earlier entry's payloads (Batch.CopyReference). The earlier entry's summary does not
// list these references, so the later entry writes a supplement: an additional summary of the earlier entry, for a single series.
// A supplement's key is the key of the earlier entry's summary, followed by the later entry's index and the series.

// seriesSuffixLen is the length in bytes of the number that follows the series in a reference's key.
const seriesSuffixLen = 8

// numberRange is an inclusive range of numbers within a series, or of entry indexes.
type numberRange struct{ first, last uint64 }

// union returns the smallest range that includes r and o. The zero value is the empty range.
func (r numberRange) union(o numberRange) numberRange {
	if r == (numberRange{}) || o == (numberRange{}) {
		return cmp.Or(r, o)
	}
	return numberRange{min(r.first, o.first), max(r.last, o.last)}
}

// summary describes the references to the payloads of one or more entries.
type summary struct {
	references, bytes uint64
	runs              map[string]*numberRange // the range of the references' numbers, by series
}

func (s *summary) addRun(series []byte, first, last uint64) {
	if r := s.runs[string(series)]; r != nil {
		r.first = min(r.first, first)
		r.last = max(r.last, last)
		return
	}
	if s.runs == nil {
		s.runs = make(map[string]*numberRange)
	}
	s.runs[string(series)] = &numberRange{first, last}
}

func (s *summary) addReference(key []byte, p Pointer) {
	series := key[:len(key)-seriesSuffixLen]
	number := binary.BigEndian.Uint64(key[len(series):])
	s.addRun(series, number, number)
	s.references++
	s.bytes += uint64(p.Length)
}

func (s *summary) encode() []byte {
	b := binary.AppendUvarint(binary.AppendUvarint([]byte{layoutVersion}, s.references), s.bytes)
	for _, series := range slices.Sorted(maps.Keys(s.runs)) {
		b = append(binary.AppendUvarint(b, uint64(len(series))), series...)
		b = binary.AppendUvarint(binary.AppendUvarint(b, s.runs[series].first), s.runs[series].last)
	}
	return b
}

// merge adds an encoded summary to s.
func (s *summary) merge(b []byte) error {
	r := reader{b: b}
	if r.byte() != layoutVersion {
		return errRecord
	}
	s.references += r.uvarint()
	s.bytes += r.uvarint()
	for len(r.b) > 0 && r.err == nil {
		s.addRun(r.take(int(r.uvarint())), r.uvarint(), r.uvarint())
	}
	return r.err
}

// Entries are processed in ranges called windows. A window ends with the entry at which its references or its payload bytes reach
// one of these limits, which bounds the memory that the window takes.
const (
	windowReferences = 16 << 10
	windowBytes      = 1 << 20
)

// window describes the live payloads of a range of entries that is small enough to process in memory.
type window struct {
	first, last uint64
	summaries   [][]byte        // the keys of the entries' summaries, in order
	emptySeries map[string]bool // true for each series that no longer points into the window
	live        []Pointer       // the live payloads, sorted and without duplicates
	weight      int64           // total Pointer.weight of the remaining references
	size        int64           // like weight, but a payload with several references counts once
	intact      bool            // no reference has been deleted
}

// weight estimates the bytes that the payload would take in the state database.
func (p Pointer) weight() int64 { return int64(p.Length) + 32 }

func comparePointers(a, b Pointer) int {
	return cmp.Or(cmp.Compare(a.Index, b.Index), cmp.Compare(a.Offset, b.Offset))
}

// readCurrentWindow calls readWindow on a snapshot of the current state. Without the snapshot, readWindow could miss a live
// payload: after the summaries were read, a reference could be copied to another series, and the original deleted.
func (st *State) readCurrentWindow(first, last uint64) window {
	view := st.s.stateDB.NewSnapshot()
	w := st.readWindow(view, first, last)
	st.s.fail("cannot close snapshot", view.Close())
	return w
}

// readWindow finds the live payloads of the entries in [first, last]. The window ends earlier if it reaches windowReferences or
// windowBytes. The view must not change during the call.
func (st *State) readWindow(view pebble.Reader, first, last uint64) window {
	w := window{first: first, last: last, emptySeries: map[string]bool{}}
	// First merge the summaries, which gives one range of keys for each series.
	var all summary
	st.scan(view, summaryKey(st.group, first), summaryKey(st.group, last+1), func(key, value []byte) (bool, error) {
		index := binary.BigEndian.Uint64(key[prefixLen:])
		if index > w.last {
			return false, nil
		}
		w.summaries = append(w.summaries, slices.Clone(key))
		err := all.merge(value)
		if all.references >= windowReferences || all.bytes >= windowBytes {
			// The window is full. The scan still reads this entry's supplements, which may list more references.
			w.last = index
		}
		return true, err
	})
	// Then read the references that remain in those ranges.
	it := st.s.newIter(view, st.group, nil, nil)
	var err error
	for _, series := range slices.Sorted(maps.Keys(all.runs)) {
		run := all.runs[series]
		before := len(w.live)
		lower := binary.BigEndian.AppendUint64([]byte(series), run.first)
		upper := append(binary.BigEndian.AppendUint64([]byte(series), run.last), 0)
		it.it.SetBounds(stateKey(st.group, stateUser, lower), stateKey(st.group, stateUser, upper))
		for ok := it.First(); ok && err == nil; ok = it.Next() {
			var p Pointer
			p, _, err = CutPointer(it.Value())
			if p.Index >= w.first && p.Index <= w.last {
				w.live = append(w.live, p)
				w.weight += p.weight()
			}
		}
		w.emptySeries[series] = len(w.live) == before
		if err = errors.Join(err, it.it.Error()); err != nil { // check now, because the next seek would clear the error
			break
		}
	}
	st.check(errors.Join(err, it.Close()))
	// The window is intact if as many references remain as were created. Compare before removing duplicates, while w.live still
	// has one element per reference.
	w.intact = uint64(len(w.live)) == all.references
	slices.SortFunc(w.live, comparePointers)
	w.live = slices.Compact(w.live)
	for _, p := range w.live {
		w.size += p.weight()
	}
	return w
}

// scan calls fn for each key of the state database in [lower, upper), until fn returns false. Any error is fatal.
func (st *State) scan(view pebble.Reader, lower, upper []byte, fn func(key, value []byte) (more bool, err error)) {
	it, err := view.NewIter(&pebble.IterOptions{LowerBound: lower, UpperBound: upper})
	st.s.fail("cannot read state", err)
	for ok := it.First(); ok; ok = it.Next() {
		if ok, err = fn(it.Key(), it.Value()); !ok || err != nil {
			break
		}
	}
	st.check(errors.Join(err, it.Error(), it.Close()))
}

// check terminates the process if a read of the state has failed.
func (st *State) check(err error) {
	if errors.Is(err, errRecord) || errors.Is(err, ErrCorrupt) {
		err = &CorruptError{Path: st.s.path(disk.StateDir), Remedy: remedyState, Err: fmt.Errorf("state of group %d: %w", st.group, err)}
	}
	st.s.fail("cannot read state", err)
}

// hasReferences reports whether the state may refer to any payload.
func (st *State) hasReferences() (found bool) {
	lower, upper := stateKey(st.group, stateSummary, nil), stateKey(st.group, stateSummary+1, nil)
	st.scan(st.s.stateDB, lower, upper, func(_, _ []byte) (bool, error) {
		found = true
		return false, nil
	})
	return found
}
