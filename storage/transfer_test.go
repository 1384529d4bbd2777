package storage

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// fill commits n keys with values of a few KiB, and returns them.
func fill(t *testing.T, st *State, n int, applied uint64) map[string]string {
	t.Helper()
	want := make(map[string]string)
	rng := rand.New(rand.NewPCG(uint64(n), applied))
	b := st.NewBatch()
	defer b.Close()
	for i := range n {
		value := make([]byte, 100+rng.IntN(8000))
		for j := range value {
			value[j] = byte(rng.Uint32())
		}
		key := fmt.Sprintf("key %06d", i)
		b.Set([]byte(key), value)
		want[key] = string(value)
		if b.Len() > 100<<10 {
			must(t, b.Commit(applied))
		}
	}
	must(t, b.Commit(applied))
	return want
}

func contents(t *testing.T, r *State) map[string]string {
	t.Helper()
	got := make(map[string]string)
	must(t, r.Scan(nil, nil, func(k, v []byte) bool {
		got[string(k)] = string(v)
		return true
	}))
	return got
}

func chunksOf(t *testing.T, e *Export) [][]byte {
	t.Helper()
	var all [][]byte
	for n := uint64(0); ; n++ {
		c, last, err := e.Chunk(n)
		must(t, err)
		all = append(all, c)
		if last {
			return all
		}
	}
}

func TestImportReplacesTheStateWithTheExportAtomically(t *testing.T) {
	fs := vfs.NewCrashableMem()
	from := openTest(t, testConfig(fs, "from"))
	defer func() { must(t, from.Close()) }()
	src := stateOf(t, from, 1)
	want := fill(t, src, 1500, 77)
	fill(t, stateOf(t, from, 2), 10, 5) // another group, which must not be exported

	e, err := src.Export(context.Background())
	must(t, err)
	// The export does not see later commits.
	b := src.NewBatch()
	b.DeleteRange(nil, nil)
	b.Set([]byte("later"), nil)
	must(t, b.Commit(78))
	chunks := chunksOf(t, e)
	if len(chunks) < 5 {
		t.Fatalf("only %d chunks; the test needs more", len(chunks))
	}
	for _, n := range []uint64{3, 0, uint64(len(chunks) - 1)} {
		again, _, err := e.Chunk(n)
		if err != nil || !bytes.Equal(again, chunks[n]) {
			t.Fatalf("chunk %d differs when read again: %v", n, err)
		}
	}
	if _, _, err := e.Chunk(uint64(len(chunks))); !errors.Is(err, ErrNotFound) {
		t.Fatalf("chunk after the last: %v", err)
	}
	must(t, e.Close())
	if _, _, err := e.Chunk(0); err != ErrExportGone {
		t.Fatalf("chunk of a closed export: %v", err)
	}

	to := openTest(t, testConfig(fs, "to"))
	dst := stateOf(t, to, 9)
	fill(t, dst, 40, 100) // replaced, although its index is higher
	must(t, dst.Flush(context.Background()))
	neighbor := fill(t, stateOf(t, to, 8), 20, 3)
	header, err := ParseHeader(e.Header().Append(nil))
	must(t, err)
	im, err := dst.Import(header)
	must(t, err)
	if _, err := dst.Import(header); err == nil {
		t.Fatal("a second concurrent Import succeeded")
	}
	for i, c := range chunks {
		if err := im.Finish(context.Background(), SnapshotRecord{}); err == nil {
			t.Fatal("finished before the last chunk")
		}
		done, err := im.Put(c)
		must(t, err)
		if done != (i == len(chunks)-1) {
			t.Fatalf("chunk %d: done %v", i, done)
		}
	}
	if len(contents(t, dst)) != 40 {
		t.Fatal("a part of the import is visible before it is finished")
	}
	if err := im.Finish(context.Background(), SnapshotRecord{Index: 78}); err == nil {
		t.Fatal("Finish accepted a record above the state's index")
	}
	record := SnapshotRecord{Index: 70, Term: 4, Version: 2, Configuration: []byte("conf")}
	must(t, im.Finish(context.Background(), record))

	check := func(to *Store) {
		t.Helper()
		dst := stateOf(t, to, 9)
		if got := contents(t, dst); !maps.Equal(got, want) {
			t.Fatalf("got %d keys, want %d", len(got), len(want))
		}
		if !maps.Equal(contents(t, stateOf(t, to, 8)), neighbor) {
			t.Fatal("another group has changed")
		}
		durable, err := dst.DurableApplied()
		must(t, err)
		mark, ok := dst.Restored()
		if dst.Applied() != 77 || durable != 77 || !ok || mark.Index != 77 || mark.ID != header.ID {
			t.Fatalf("applied %d durable %d restored %+v %v", dst.Applied(), durable, mark, ok)
		}
		r, err := dst.SnapshotRecord()
		must(t, err)
		if r.Index != 70 || r.Term != 4 || r.Version != 2 || string(r.Configuration) != "conf" {
			t.Fatalf("record %+v", r)
		}
	}
	check(to)
	must(t, stateOf(t, to, 8).Flush(context.Background()))
	// The import is durable once Finish has returned.
	crashed := openTest(t, testConfig(fs.CrashClone(vfs.CrashCloneCfg{}), "to"))
	check(crashed)
	must(t, crashed.Close())
	must(t, to.Close())
}

// A chunk is valid only after its original predecessors.
func TestChunkIsValidOnlyIfItContinuesItsPredecessors(t *testing.T) {
	h := Header{Version: layoutVersion, ID: [16]byte{1}}
	var start exportPosition
	first := newChunk(h, start)
	first.add([]byte("\x01a"), []byte("1"))
	chunk, sum := first.finish(start, false)
	next := start.after(sum, 1, first.bytes, []byte("\x01a"))
	other := start.after(sum+1, 1, first.bytes, []byte("\x01a")) // after a different first chunk

	for name, c := range map[string]struct {
		key  string
		last bool
		lie  uint64 // added to the key total
		made exportPosition
		ok   bool
	}{
		"valid":                 {"\x01b", true, 0, next, true},
		"different predecessor": {"\x01b", true, 0, other, false},
		"keys out of order":     {"\x01a", true, 0, next, false},
		"unknown kind of key":   {"b", true, 0, next, false},
		"wrong totals":          {"\x01b", true, 1, next, false},
		"not the last":          {"\x01b", false, 1, next, true},
	} {
		t.Run(name, func(t *testing.T) {
			w := newChunk(h, c.made)
			w.add([]byte(c.key), []byte("2"))
			made := c.made
			made.keys += c.lie
			b, _ := w.finish(made, c.last)
			r, err := openChunk(b, h, next)
			if err == nil {
				_, err = r.verify(next)
			}
			if (err == nil) != c.ok || (err != nil && !errors.Is(err, ErrChunk)) {
				t.Fatal(err)
			}
		})
	}
	if _, err := openChunk(chunk, h, start); err != nil {
		t.Fatal(err)
	}
}

func FuzzChunk(f *testing.F) {
	h := Header{Version: layoutVersion}
	w := newChunk(h, exportPosition{})
	w.add([]byte("\x01a"), []byte("1"))
	b, _ := w.finish(exportPosition{}, true)
	f.Add(b[:len(b)-8])
	f.Add(h.Append(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		testenv.LimitCost(t, len(b))
		// Add a valid checksum, so that the decoder gets past it.
		if r, err := openChunk(noSeed.seal(append([]byte(nil), b...)), h, exportPosition{}); err == nil {
			if _, err := r.verify(exportPosition{}); err != nil && !errors.Is(err, ErrChunk) {
				t.Fatal(err)
			}
		}
		ParseHeader(b)
		decodeWatermarks(b)
		parseHardState(b)
		parseSnapshotRecord(b)
		parseRestored(b)
		parseRecord(b, noSeed, 1)
		parseSegmentList(noSeed.seal(bytes.Clone(b)), noSeed)
		CutPointer(b)
		new(summary).merge(b)
	})
}
