package storage_test

import (
	"errors"
	"fmt"
	"log/slog"
	"path"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// logWatcher is a log destination that closes seen when a line contains word.
type logWatcher struct {
	word string
	once sync.Once
	seen chan struct{}
}

func (h *logWatcher) Write(b []byte) (int, error) {
	if strings.Contains(string(b), h.word) {
		h.once.Do(func() { close(h.seen) })
	}
	return len(b), nil
}

func scrubConfig(t *testing.T, fs *storagetest.FS) (storage.Config, *storagetest.Fatal, <-chan struct{}) {
	cfg, fatal := storagetest.Config(t, fs, "data"), storagetest.NewFatal()
	h := &logWatcher{word: "scrub found no damage", seen: make(chan struct{})}
	cfg.Fatal, cfg.ScrubInterval = fatal.Func, time.Hour
	cfg.Logger = slog.New(slog.NewTextHandler(h, nil))
	return cfg, fatal, h.seen
}

// A scrub finds a flipped bit in a segment or table that nothing reads, and the fatal error names the file.
func TestScrubFindsFlippedBit(t *testing.T) {
	fs := storagetest.New()
	populate(t, fs, "data")
	retireSegments(t, fs)
	for _, class := range []storagetest.Class{storagetest.Segment, storagetest.StateTable} {
		for _, table := range fs.Files(t, "data", class) {
			size := fs.Size(t, table)
			if class == storagetest.Segment && !strings.HasPrefix(table, "data/log/00000000.") {
				continue // Open verifies the segments that are not retired
			}
			for _, at := range []int64{0, size / 3, size / 2} { // in data blocks; Open reads the footer anyway
				clone := fs.Kill()
				clone.FlipBit(t, table, at)
				cfg, fatal, clean := scrubConfig(t, clone)
				s, err := storage.Open(t.Context(), cfg)
				if err == nil {
					select {
					case <-fatal.Done():
						err = fatal.Err()
					case <-clean:
						must(t, s.Close())
					}
				}
				var corrupt *storage.CorruptError
				if !errors.As(err, &corrupt) || path.Base(corrupt.Path) != path.Base(table) || corrupt.Remedy == "" {
					t.Errorf("%s, byte %d of %d: %v", table, at, size, err)
				}
			}
		}
	}
}

// retireSegments empties the log of group 0. Its state has not applied the later entries, so their segments remain.
func retireSegments(t *testing.T, fs *storagetest.FS) {
	t.Helper()
	s := open(t, storagetest.Config(t, fs, "data"))
	must(t, s.Log(0).TruncateBefore(entries+1))
	must(t, s.Close())
}

// A table that disappears while the process runs counts as damage.
func TestScrubFindsMissingTable(t *testing.T) {
	fs := storagetest.New()
	populate(t, fs, "data")
	cfg, fatal, clean := scrubConfig(t, fs)
	cfg.ScrubInterval = time.Millisecond
	cfg.SpaceInterval = time.Hour // or the check for missing files could come first
	s := open(t, cfg)
	await(t, "a scrub", clean)
	fs.Delete(t, fs.Files(t, "data", storagetest.StateTable)[0])
	await(t, "a fatal error", fatal.Done())
	if err := fatal.Err(); !errors.Is(err, storage.ErrCorrupt) || !strings.Contains(err.Error(), "data/state") {
		t.Error(err)
	}
	if err := s.Close(); err == nil {
		t.Error("Close succeeded after a fatal error")
	}
}

// Continuous scrubbing during writes, flushes and compactions reports no damage, and stops at Close.
func TestScrubDuringCompactionsReportsNoDamage(t *testing.T) {
	fs := storagetest.New()
	cfg, fatal, _ := scrubConfig(t, fs)
	cfg.ScrubInterval = time.Microsecond
	s := open(t, cfg)
	st := stateOf(t, s, 1)
	b := st.NewBatch()
	for i := range uint64(300) {
		for k := range 20 {
			b.Set(fmt.Appendf(nil, "key %04d", (int(i)*7+k*13)%200), fmt.Appendf(nil, "%0*d", 2000, i))
		}
		must(t, b.Commit(i+1))
		if i%20 == 0 {
			must(t, st.PutSnapshotRecord(t.Context(), storage.SnapshotRecord{Index: i, Term: 1}))
		}
	}
	must(t, s.Close())
	if err := fatal.Err(); err != nil {
		t.Error(err)
	}
}

// Close does not wait for a scrub to finish.
func TestCloseEndsScrub(t *testing.T) {
	fs := storagetest.New()
	populate(t, fs, "data")
	cfg, _, _ := scrubConfig(t, fs)
	cfg.ScrubRate = 1
	s := open(t, cfg)
	closed := started(func() { must(t, s.Close()) })
	select {
	case <-closed:
	case <-time.After(20 * time.Second):
		t.Fatal("Close waits for the scrub")
	}
}

// Damage that a scrub has found blocks every later Open, until the operator applies the remedy.
func TestDamageIsRecorded(t *testing.T) {
	const db, class = "data/state", storagetest.StateTable
	fs := storagetest.New()
	populate(t, fs, "data")
	cfg, fatal, clean := scrubConfig(t, fs)
	cfg.ScrubInterval = time.Millisecond
	s := open(t, cfg)
	await(t, "a scrub", clean)
	table := fs.Files(t, "data", class)[0]
	intact := fs.Bytes(t, table)
	fs.FlipBit(t, table, int64(len(intact)/2))
	await(t, "a fatal error", fatal.Done())
	if err := s.Close(); err == nil {
		t.Error("Close succeeded after a fatal error")
	}
	after := fs.Crash(0, 0)
	after.Replace(t, table, intact) // repair the table, so that only the record remains
	for range 2 {
		_, err := storage.Open(t.Context(), storagetest.Config(t, after, "data"))
		var c *storage.CorruptError
		if !errors.As(err, &c) || c.Path != table || c.Remedy == "" ||
			!strings.Contains(err.Error(), "recorded in "+db+"/damaged") {
			t.Errorf("%s: %v", table, err)
		}
	}
	after.Replace(t, db+"/damaged", []byte("{"))
	_, err := storage.Open(t.Context(), storagetest.Config(t, after, "data"))
	if !errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("with an unreadable damage record: %v", err)
	}
	after.Delete(t, db)
	must(t, open(t, storagetest.Config(t, after, "data")).Close())
}

// Damage is fatal even if the damage record cannot be written.
func TestDamageIsFatalWithoutRecord(t *testing.T) {
	fs := storagetest.New()
	populate(t, fs, "data")
	cfg, fatal, clean := scrubConfig(t, fs)
	cfg.ScrubInterval = time.Millisecond
	cfg.SpaceInterval = time.Hour // or the check for missing files could come first
	open(t, cfg)
	await(t, "a scrub", clean)
	fs.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Small}, Op: storagetest.Write, Err: syscall.ENOSPC})
	fs.Delete(t, fs.Files(t, "data", storagetest.StateTable)[0])
	await(t, "a fatal error", fatal.Done())
	if err := fatal.Err(); !errors.Is(err, storage.ErrCorrupt) {
		t.Error(err)
	}
}
