package storage_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// dump is an exported state of a few MiB.
type dump struct {
	header storage.Header
	chunks [][]byte
	want   map[string]string
}

func makeDump(t testing.TB, mib int) dump {
	t.Helper()
	s := open(t, storagetest.Config(t, storagetest.New(), "source"))
	defer func() { must(t, s.Close()) }()
	st := stateOf(t, s, 3)
	d := dump{want: make(map[string]string)}
	b := st.NewBatch()
	for i := range mib * 16 {
		k, v := fmt.Sprintf("key %05d", i), fmt.Sprintf("%0*d", 64<<10, i)
		b.Set([]byte(k), []byte(v))
		d.want[k] = v
	}
	must(t, b.Commit(500))
	e, err := st.Export(t.Context())
	must(t, err)
	defer func() { must(t, e.Close()) }()
	d.header = e.Header()
	for n := uint64(0); ; n++ {
		c, last, err := e.Chunk(n)
		must(t, err)
		d.chunks = append(d.chunks, c)
		if last {
			return d
		}
	}
}

func contents(t testing.TB, st *storage.State) map[string]string {
	t.Helper()
	got := make(map[string]string)
	must(t, st.Scan(nil, nil, func(k, v []byte) bool { got[string(k)] = string(v); return true }))
	return got
}

// seedState gives a group a durable state, and returns its contents.
func seedState(t testing.TB, s *storage.Store, group uint32) map[string]string {
	t.Helper()
	st := stateOf(t, s, group)
	b := st.NewBatch()
	for i := range 50 {
		b.Set(fmt.Appendf(nil, "old %03d", i), []byte("value"))
	}
	must(t, b.Commit(20))
	must(t, st.Flush(t.Context()))
	return contents(t, st)
}

// The power fails at each step of an import. The old state is intact before the ingestion, and the new one after it. An
// interrupted import starts over.
func TestImportSurvivesAPowerLossAtEveryStep(t *testing.T) {
	testenv.Slow(t)
	d := makeDump(t, 4)
	for _, point := range []string{"import.table", "import.before", "import.ingested", "import.replaced", "import.cleaned"} {
		for skip := range 3 {
			for _, percent := range []int{0, 60} {
				t.Run(fmt.Sprintf("%s/%d/%d%%", point, skip, percent), func(t *testing.T) {
					crashImport(t, d, point, skip, percent)
				})
			}
		}
	}
}

func crashImport(t *testing.T, d dump, point string, skip, percent int) {
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	before := seedState(t, s, 1)
	neighbor := seedState(t, s, 0)
	s.SetTableBytes(1 << 20)
	crashed := fs.CrashAt(point, skip, percent, uint64(skip))
	finish(t, s, d, 0)
	must(t, s.Close())
	var after *storagetest.FS
	select {
	case after = <-crashed:
	default:
		if skip == 0 {
			t.Fatal("the point is never reached")
		}
		return
	}

	ingested := point != "import.table" && point != "import.before"
	if got := recoverImport(t, after, d, before, neighbor); got != ingested {
		t.Errorf("the import has taken effect: %v, want %v", got, ingested)
	}
}

// The power fails inside the ingestion, when a table has a name in both staging/ and state/. Emptying staging/ does not
// harm the state, whether or not the manifest's update has survived.
func TestImportSurvivesAPowerLossDuringIngestion(t *testing.T) {
	d := makeDump(t, 3)
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	before := seedState(t, s, 1)
	neighbor := seedState(t, s, 0)
	s.SetTableBytes(1) // one for each chunk
	release := make(chan struct{})
	fs.At("import.before", 0, func() {
		fs.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Manifest}, Op: storagetest.Sync, Hang: release})
	})
	finished := started(func() { finish(t, s, d, 0) })
	until(t, "the manifest is being synced", func() bool { return fs.Hits() > 0 })
	lost := fs.Crash(0, 0)
	kept := fs.Kill()
	close(release)
	await(t, "the import", finished)
	must(t, s.Close())

	if len(stagedFiles(t, kept)) == 0 {
		t.Fatal("nothing is staged")
	}
	if recoverImport(t, lost, d, before, neighbor) {
		t.Error("the import has taken effect without the manifest's update")
	}
	if !recoverImport(t, kept, d, before, neighbor) {
		t.Error("the import was lost although the manifest has it")
	}
}

// recoverImport opens fs after a crash during the import of d, and reports whether the import has taken effect. If not,
// it checks that group 1 still has the contents before, and that the import starts over and completes.
func recoverImport(t *testing.T, fs *storagetest.FS, d dump, before, neighbor map[string]string) (ingested bool) {
	t.Helper()
	// The power fails again right after Open has emptied staging/.
	first := open(t, storagetest.Config(t, fs, "data"))
	checkNothingStaged(t, fs)
	after := fs.Crash(50, 1)
	must(t, first.Close())

	s := open(t, storagetest.Config(t, after, "data"))
	defer func() { must(t, s.Close()) }()
	checkNothingStaged(t, after)
	st := stateOf(t, s, 1)
	got := contents(t, st)
	marker, restored := st.Restored()
	switch {
	case restored && marker.ID == d.header.ID && marker.Index == 500 && st.Applied() == 500 && maps.Equal(got, d.want):
		if r, err := st.SnapshotRecord(); err != nil || r.Index != 499 {
			t.Errorf("record %+v %v", r, err)
		}
	case !restored && st.Applied() == 20 && maps.Equal(got, before):
		finish(t, s, d, 0)
		if !maps.Equal(contents(t, st), d.want) || st.Applied() != 500 {
			t.Error("the repeated import produced a different state")
		}
		checkNothingStaged(t, after)
	default:
		t.Errorf("partial import: restored %v at %d, applied %d, %d keys", restored, marker.Index, st.Applied(), len(got))
	}
	if !maps.Equal(contents(t, stateOf(t, s, 0)), neighbor) {
		t.Error("another group has changed")
	}
	return restored
}

// stagedFiles returns the staged files of group 1.
func stagedFiles(t *testing.T, fs *storagetest.FS) []string {
	t.Helper()
	return fs.Files(t, "data/staging/00000001", storagetest.Staging)
}

func checkNothingStaged(t *testing.T, fs *storagetest.FS) {
	t.Helper()
	if files := stagedFiles(t, fs); len(files) > 0 {
		t.Errorf("staged files remain: %v", files)
	}
}

// interrupt stages the chunks before chunk end in group 1, and closes the Import.
func interrupt(t *testing.T, s *storage.Store, d dump, end uint64) {
	t.Helper()
	im, err := stateOf(t, s, 1).Import(d.header)
	must(t, err)
	for im.Next() < end {
		_, err := im.Put(d.chunks[im.Next()])
		must(t, err)
	}
	must(t, im.Close())
}

// finish imports the remaining chunks into group 1. It checks that the import starts at chunk from.
func finish(t *testing.T, s *storage.Store, d dump, from uint64) {
	t.Helper()
	im, err := stateOf(t, s, 1).Import(d.header)
	must(t, err)
	if im.Next() != from {
		t.Errorf("the import starts at chunk %d, want %d", im.Next(), from)
	}
	for !im.Done() {
		_, err := im.Put(d.chunks[im.Next()])
		must(t, err)
	}
	must(t, im.Finish(context.Background(), storage.SnapshotRecord{Index: 499, Term: 8, Configuration: []byte("c")}))
	if im.Close() != nil || im.Abort() != nil {
		t.Error("Close or Abort failed after Finish")
	}
}

func TestImportRejectsBadChunks(t *testing.T) {
	d, other := makeDump(t, 3), makeDump(t, 3)
	s := open(t, storagetest.Config(t, storagetest.New(), "data"))
	defer func() { must(t, s.Close()) }()
	before := seedState(t, s, 1)
	im, err := stateOf(t, s, 1).Import(d.header)
	must(t, err)
	for i, good := range d.chunks {
		flip := func(at int) []byte {
			b := append([]byte(nil), good...)
			b[at] ^= 1
			return b
		}
		for name, bad := range map[string][]byte{
			"first byte": flip(0), "middle": flip(len(good) / 2), "last byte": flip(len(good) - 1),
			"cut": good[:len(good)-9], "empty": nil, "from another export": other.chunks[i],
			"previous chunk": d.chunks[(i+len(d.chunks)-1)%len(d.chunks)],
		} {
			if _, err := im.Put(bad); !errors.Is(err, storage.ErrChunk) {
				t.Fatalf("chunk %d, %s: %v", i, name, err)
			}
			if im.Next() != uint64(i) {
				t.Fatalf("a bad chunk has moved the import to %d", im.Next())
			}
		}
		_, err := im.Put(good)
		must(t, err)
	}
	if _, err := im.Put(d.chunks[0]); !errors.Is(err, storage.ErrChunk) {
		t.Fatalf("chunk after the last: %v", err)
	}
	must(t, im.Abort())
	if err := im.Finish(t.Context(), storage.SnapshotRecord{}); !errors.Is(err, storage.ErrClosed) {
		t.Fatalf("finish after abort: %v", err)
	}
	if !maps.Equal(contents(t, stateOf(t, s, 1)), before) {
		t.Fatal("an aborted import changed the state")
	}
	bad := d.header
	bad.Version = 9
	if _, err := stateOf(t, s, 1).Import(bad); !errors.Is(err, storage.ErrChunk) {
		t.Fatalf("header of another version: %v", err)
	}
	wire := d.header.Append([]byte("x"))[1:]
	wire[7] ^= 1
	if _, err := storage.ParseHeader(wire); !errors.Is(err, storage.ErrChunk) {
		t.Fatalf("damaged header: %v", err)
	}
}

// A disk error while staging fails only the import, because nothing depends on the staged files yet.
func TestImportResumesAfterDiskError(t *testing.T) {
	d := makeDump(t, 3)
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	defer func() { must(t, s.Close()) }()
	s.SetTableBytes(1 << 20)
	interrupt(t, s, d, 1)
	for _, op := range []storagetest.Op{storagetest.Write, storagetest.Sync, storagetest.Create} {
		im, err := stateOf(t, s, 1).Import(d.header)
		must(t, err)
		from := im.Next()
		remove := fs.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Staging}, Op: op, Err: syscall.EIO})
		for err == nil && !im.Done() {
			_, err = im.Put(d.chunks[im.Next()])
		}
		if !errors.Is(err, syscall.EIO) {
			t.Fatalf("%s: %v", op, err)
		}
		if err := im.Finish(t.Context(), storage.SnapshotRecord{}); !errors.Is(err, syscall.EIO) {
			t.Fatalf("%s: finish: %v", op, err)
		}
		remove()
		im.Close() // may return the same error again
		if im, err = stateOf(t, s, 1).Import(d.header); err != nil || im.Next() < from {
			t.Fatalf("%s: resumes at %d, was at %d: %v", op, im.Next(), from, err)
		}
		must(t, im.Close())
	}
	if err := s.Err(); err != nil {
		t.Fatal(err)
	}
	finish(t, s, d, 1)
	if !maps.Equal(contents(t, stateOf(t, s, 1)), d.want) {
		t.Fatal("the imported state is incomplete")
	}
}

func TestImportResumesOnlySameExport(t *testing.T) {
	d, other := makeDump(t, 4), makeDump(t, 2)
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	defer func() { must(t, s.Close()) }()
	interrupt(t, s, d, 3)
	im, err := stateOf(t, s, 1).Import(d.header)
	if err != nil || im.Next() != 3 {
		t.Fatalf("resumes at %d: %v", im.Next(), err)
	}
	if want := fs.Size(t, stagedFiles(t, fs)[0]); im.Staged() != want {
		t.Errorf("%d bytes are staged, want %d", im.Staged(), want)
	}
	must(t, im.Close())
	if im, err = stateOf(t, s, 1).Import(other.header); err != nil || im.Next() != 0 {
		t.Fatalf("a different export starts at %d: %v", im.Next(), err)
	}
	must(t, im.Close())
	finish(t, s, other, 0)
}

func TestImportStartsOverAfterRestart(t *testing.T) {
	d := makeDump(t, 4)
	fs := storagetest.New()
	cfg := storagetest.Config(t, fs, "data")
	s := open(t, cfg)
	interrupt(t, s, d, 3)
	must(t, s.Close())

	dryRun := cfg
	dryRun.DryRun = true
	must(t, open(t, dryRun).Close())
	if len(stagedFiles(t, fs)) == 0 {
		t.Fatal("nothing is staged after a dry run")
	}

	s = open(t, cfg)
	defer func() { must(t, s.Close()) }()
	checkNothingStaged(t, fs)
	finish(t, s, d, 0)
	if !maps.Equal(contents(t, stateOf(t, s, 1)), d.want) {
		t.Error("the imported state is incomplete")
	}
	checkNothingStaged(t, fs)
}

func TestImportStartsOverIfItsDirectoryIsRemoved(t *testing.T) {
	d := makeDump(t, 2)
	dir := t.TempDir()
	s := open(t, storagetest.Config(t, storagetest.OnDisk(), dir))
	defer func() { must(t, s.Close()) }()
	interrupt(t, s, d, 1)
	must(t, os.RemoveAll(filepath.Join(dir, "staging")))
	finish(t, s, d, 0)
	if !maps.Equal(contents(t, stateOf(t, s, 1)), d.want) {
		t.Error("the imported state is incomplete")
	}
}

func TestImportOfAnEmptyExportClearsTheState(t *testing.T) {
	s := open(t, storagetest.Config(t, storagetest.New(), "data"))
	defer func() { must(t, s.Close()) }()
	e, err := stateOf(t, s, 3).Export(t.Context())
	must(t, err)
	c, last, err := e.Chunk(0)
	if err != nil || !last {
		t.Fatal(last, err)
	}
	must(t, e.Close())
	seedState(t, s, 1)
	im, err := stateOf(t, s, 1).Import(e.Header())
	must(t, err)
	done, err := im.Put(c)
	if err != nil || !done {
		t.Fatal(done, err)
	}
	must(t, im.Finish(t.Context(), storage.SnapshotRecord{}))
	if st := stateOf(t, s, 1); st.Applied() != 0 || len(contents(t, st)) != 0 {
		t.Fatalf("applied %d", st.Applied())
	}
}

// An export is closed when it is idle, or when a write waits for space.
func TestExportClosesWhenIdleOrDiskFull(t *testing.T) {
	export := func(t *testing.T, maxIdle time.Duration) (*storagetest.FS, *storage.Store, *storage.Export) {
		fs := storagetest.New()
		fs.SetFree(1 << 30)
		cfg := storagetest.Config(t, fs, "data")
		cfg.ExportIdle = maxIdle
		s := open(t, cfg)
		t.Cleanup(func() { must(t, s.Close()) })
		seedState(t, s, 1)
		e, err := stateOf(t, s, 1).Export(t.Context())
		must(t, err)
		return fs, s, e
	}
	t.Run("idle", func(t *testing.T) {
		_, _, e := export(t, 20*time.Millisecond)
		until(t, "the export is gone", func() bool { return e.Err() == storage.ErrExportGone })
	})
	t.Run("full", func(t *testing.T) {
		fs, s, e := export(t, time.Hour)
		fs.SetFree(0)
		// The entry is larger than the obsolete files that Pebble may still delete, so the append has to wait.
		large := []storage.Entry{{Index: 1, Term: 1, Data: make([]byte, 1<<20)}}
		appended := started(func() { must(t, s.Log(2).Append(large)) })
		until(t, "the export is gone", func() bool { return e.Err() == storage.ErrExportGone })
		fs.SetFree(-1)
		await(t, "the append", appended)
	})
}

// An open export neither blocks commits nor sees them.
func TestExportIsIsolatedFromCommits(t *testing.T) {
	s := open(t, storagetest.Config(t, storagetest.New(), "data"))
	defer func() { must(t, s.Close()) }()
	st := stateOf(t, s, 1)
	before := seedState(t, s, 1)
	e, err := st.Export(t.Context())
	must(t, err)
	b := st.NewBatch()
	for i := uint64(21); i < 400; i++ {
		b.Set(fmt.Append(nil, i), make([]byte, 8<<10))
		b.DeleteRange([]byte("old"), []byte("olf"))
		must(t, b.Commit(i))
	}
	c, last, err := e.Chunk(0)
	if err != nil || !last {
		t.Fatal(last, err)
	}
	must(t, e.Close())
	if e.Header().Index != 20 {
		t.Fatalf("export at %d", e.Header().Index)
	}
	im, err := stateOf(t, s, 2).Import(e.Header())
	must(t, err)
	_, err = im.Put(c)
	must(t, err)
	must(t, im.Finish(t.Context(), storage.SnapshotRecord{Index: 20}))
	if !maps.Equal(contents(t, stateOf(t, s, 2)), before) {
		t.Fatal("the export has seen later commits")
	}
}

// Damage to a staged file between two runs is harmless, because the import restarts.
func TestDamagedStagingRestartsImport(t *testing.T) {
	testenv.Slow(t)
	d := makeDump(t, 6)
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	s.SetTableBytes(1) // one for each chunk
	seedState(t, s, 1)
	interrupt(t, s, d, uint64(len(d.chunks)-1))
	must(t, s.Close())
	files := stagedFiles(t, fs)
	if len(files) < 4 {
		t.Fatalf("only %v is staged", files)
	}
	for _, path := range files {
		size := fs.Size(t, path)
		for name, damage := range map[string]func(fs *storagetest.FS){
			"first byte": func(fs *storagetest.FS) { fs.FlipBit(t, path, 0) },
			"middle":     func(fs *storagetest.FS) { fs.FlipBit(t, path, size/2) },
			"last byte":  func(fs *storagetest.FS) { fs.FlipBit(t, path, size-1) },
			"cut":        func(fs *storagetest.FS) { fs.Truncate(t, path, size/2) },
			"emptied":    func(fs *storagetest.FS) { fs.Truncate(t, path, 0) },
			"deleted":    func(fs *storagetest.FS) { fs.Delete(t, path) },
		} {
			clone := fs.Kill()
			damage(clone)
			s := open(t, storagetest.Config(t, clone, "data"))
			checkNothingStaged(t, clone)
			im, err := stateOf(t, s, 1).Import(d.header)
			if err != nil || im.Next() != 0 {
				t.Errorf("%s, %s: resumes at chunk %d: %v", path, name, im.Next(), err)
			}
			must(t, im.Close())
			finish(t, s, d, 0)
			if !maps.Equal(contents(t, stateOf(t, s, 1)), d.want) {
				t.Errorf("%s, %s: the imported state is incomplete", path, name)
			}
			must(t, s.Close())
		}
	}
}

// Damage to a staged table in a running process is found at ingestion. That fails only the import, and leaves the state
// unchanged.
func TestDamagedStagingFailsTheImportOnly(t *testing.T) {
	d := makeDump(t, 3)
	for name, damage := range map[string]func(fs *storagetest.FS, path string){
		"cut":     func(fs *storagetest.FS, path string) { fs.Truncate(t, path, fs.Size(t, path)/2) },
		"emptied": func(fs *storagetest.FS, path string) { fs.Truncate(t, path, 0) },
		"deleted": func(fs *storagetest.FS, path string) { fs.Delete(t, path) },
		"footer":  func(fs *storagetest.FS, path string) { fs.FlipBit(t, path, fs.Size(t, path)-1) },
	} {
		t.Run(name, func(t *testing.T) {
			fs := storagetest.New()
			s := open(t, storagetest.Config(t, fs, "data"))
			defer func() { must(t, s.Close()) }()
			s.SetTableBytes(1) // one for each chunk
			before := seedState(t, s, 1)
			applied := stateOf(t, s, 1).Applied()
			im, err := stateOf(t, s, 1).Import(d.header)
			must(t, err)
			for !im.Done() {
				_, err := im.Put(d.chunks[im.Next()])
				must(t, err)
			}
			damage(fs, "data/staging/00000001/00000001.sst")
			if err := im.Finish(t.Context(), storage.SnapshotRecord{Index: 499, Term: 8}); err == nil {
				t.Fatal("finished with a damaged table")
			}
			must(t, im.Close())
			if got := contents(t, stateOf(t, s, 1)); !maps.Equal(got, before) || stateOf(t, s, 1).Applied() != applied {
				t.Errorf("the state has changed: %d keys at %d", len(got), stateOf(t, s, 1).Applied())
			}
			must(t, storage.UpdateWatermarks(s))
			if im, err = stateOf(t, s, 1).Import(d.header); err != nil || im.Next() != 0 {
				t.Fatalf("resumes at chunk %d: %v", im.Next(), err)
			}
			must(t, im.Close())
			finish(t, s, d, 0)
			if !maps.Equal(contents(t, stateOf(t, s, 1)), d.want) {
				t.Error("the imported state is incomplete")
			}
		})
	}
}

// The ingestion does not read every block of a table. A flipped bit in another block is found by its checksum
// afterwards.
func TestScrubFindsBitFlippedWhileStaged(t *testing.T) {
	d := makeDump(t, 2)
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	chunks := uint64(len(d.chunks))
	interrupt(t, s, d, chunks)
	table := stagedFiles(t, fs)[0]
	fs.FlipBit(t, table, fs.Size(t, table)/2)
	finish(t, s, d, chunks)
	must(t, s.Close())

	cfg, fatal, _ := scrubConfig(t, fs)
	_, err := storage.Open(t.Context(), cfg)
	if err == nil { // otherwise the scrub was faster than Open
		await(t, "the scrub finds the damage", fatal.Done())
		err = fatal.Err()
	}
	if !errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("got %v, want corruption", err)
	}
}

// A node whose disk is full of staged files removes them at startup, before it needs space.
func TestG10OpenRemovesStagingFromAFullDisk(t *testing.T) {
	d := makeDump(t, 2)
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	im, err := stateOf(t, s, 1).Import(d.header)
	must(t, err)
	_, err = im.Put(d.chunks[0])
	must(t, errors.Join(err, im.Close(), s.Close()))

	fs.SetFree(0)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	s, err = storage.Open(ctx, storagetest.Config(t, fs, "data"))
	must(t, err)
	defer func() { must(t, s.Close()) }()
	im, err = stateOf(t, s, 1).Import(d.header)
	must(t, err)
	if im.Next() != 0 {
		t.Errorf("the import resumes at chunk %d, want 0", im.Next())
	}
	must(t, im.Abort())
}
