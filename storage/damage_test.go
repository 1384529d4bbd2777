package storage_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// The amounts that populate writes: enough for several segments and tables.
const (
	entries = 110
	keys    = 40
)

// populate creates a data directory with several groups, segments and tables.
func populate(t *testing.T, fs *storagetest.FS, dir string) {
	t.Helper()
	s := open(t, storagetest.Config(t, fs, dir))
	for g := range uint32(3) {
		must(t, s.Log(g).SetVote(3, "n1"))
		for i := uint64(1); i <= entries; i++ {
			must(t, s.Log(g).Append([]storage.Entry{{Index: i, Term: 3, Data: fmt.Appendf(nil, "%0*d", 4000, i)}}))
		}
		st := stateOf(t, s, g)
		b := st.NewBatch()
		for i := uint64(1); i <= keys; i++ {
			b.Set(fmt.Appendf(nil, "key %04d", i), fmt.Appendf(nil, "%0*d", 8000, i))
			must(t, b.Commit(i))
		}
		must(t, st.PutSnapshotRecord(t.Context(), storage.SnapshotRecord{Index: keys - 1, Term: 3}))
	}
	must(t, s.Close())
}

// openAndRead opens a directory and reads everything in it. It returns the error from Open, a fatal error, a log's
// damage, or nil if all data is intact.
func openAndRead(t *testing.T, fs *storagetest.FS, dir string) error {
	t.Helper()
	fatal := storagetest.NewFatal()
	cfg := storagetest.Config(t, fs, dir)
	cfg.Fatal = fatal.Func
	s, err := storage.Open(t.Context(), cfg)
	if err != nil {
		// Pebble may read the state's tables in the background, but Open reads all logs itself.
		if fatal.Err() != nil && strings.Contains(err.Error(), "data/log") {
			t.Errorf("Open called Fatal instead of returning the error: %v", fatal.Err())
		}
		return err
	}
	var damage error
	done := started(func() { damage = readAll(s) })
	select {
	case <-fatal.Done():
		return fatal.Err()
	case <-done:
		// A background read may have found damage, which Close can report before Fatal is called.
		return errors.Join(damage, s.Close(), fatal.Err())
	}
}

func readAll(s *storage.Store) error {
	for g := range uint32(3) {
		l := s.Log(g)
		if err := l.Damage(); err != nil {
			return err
		}
		if term, vote, _ := l.Vote(); l.Last() != entries || l.Term() != 3 || term != 3 || vote != "n1" {
			return fmt.Errorf("SERVED: log of group %d ends at %d in term %d, with a vote for %q in term %d", g, l.Last(),
				l.Term(), vote, term)
		}
		for i := uint64(1); i <= entries; i++ {
			e, err := l.Entry(i)
			if err != nil {
				return err
			}
			if string(e.Data) != fmt.Sprintf("%0*d", 4000, i) {
				return fmt.Errorf("SERVED: entry %d of group %d is %.10q", i, g, e.Data)
			}
		}
		st, err := s.State(g)
		if err != nil {
			return err
		}
		n := uint64(0)
		wrong := error(nil)
		err = st.Scan(nil, nil, func(k, v []byte) bool {
			n++
			if string(k) != fmt.Sprintf("key %04d", n) || string(v) != fmt.Sprintf("%0*d", 8000, n) {
				wrong = fmt.Errorf("SERVED: key %q of group %d", k, g)
			}
			return wrong == nil
		})
		if err := errors.Join(err, wrong); err != nil {
			return err
		}
		if n != keys || st.Applied() != keys {
			return fmt.Errorf("SERVED: state of group %d has %d keys at %d", g, n, st.Applied())
		}
	}
	return nil
}

// A bit flips anywhere in any file. Reads must return the original data or a corruption error.
func TestFlippedBitsAreNeverServed(t *testing.T) {
	testenv.Slow(t)
	fs := storagetest.New()
	populate(t, fs, "data")
	classes := []storagetest.Class{
		storagetest.Segment, storagetest.StateTable, storagetest.Manifest, storagetest.Small,
	}
	for _, class := range classes {
		found, flips := 0, 0
		for _, path := range fs.Files(t, "data", class) {
			size := fs.Size(t, path)
			if strings.Contains(path, "OPTIONS-") || size == 0 {
				continue // OPTIONS is informational, and marker files are empty
			}
			for i := range int64(4) {
				at := i * (size - 1) / 3
				if strings.HasSuffix(path, "/watermarks") || strings.HasSuffix(path, "/votes") {
					at = i * 90 // the remainder of the slots is padding
				}
				clone := fs.Kill()
				clone.FlipBit(t, path, at)
				err := openAndRead(t, clone, "data")
				flips++
				if err == nil {
					continue // the bit was unused, or the file has a second copy
				}
				found++
				if strings.Contains(err.Error(), "SERVED") || !errors.Is(err, storage.ErrCorrupt) {
					t.Errorf("%s, byte %d of %d: %v", path, at, size, err)
				}
			}
		}
		t.Logf("%s: %d of %d flips found", class, found, flips)
		if found == 0 {
			t.Errorf("no flipped bit in a %s file was detected", class)
		}
	}
}

// A file is truncated or deleted. Open must name the file and a remedy, or the affected logs must report damage, unless
// nothing depends on the file.
func TestTruncatedAndMissingFilesAreDetected(t *testing.T) {
	testenv.Slow(t)
	fs := storagetest.New()
	populate(t, fs, "data")
	wants := map[storagetest.Class]string{
		storagetest.Segment: "data/log", storagetest.StateTable: "data/state",
		storagetest.Manifest: "data/", storagetest.Small: "data/",
	}
	for class, want := range wants {
		found := 0
		for _, path := range fs.Files(t, "data", class) {
			for _, how := range []string{"cut", "deleted"} {
				clone := fs.Kill()
				if how == "deleted" {
					clone.Delete(t, path)
				} else if size := clone.Size(t, path); size > 0 {
					clone.Truncate(t, path, size/2)
				} else {
					continue
				}
				err := openAndRead(t, clone, "data")
				if err == nil {
					if harmless := strings.Contains(path, "OPTIONS-") || strings.Contains(path, "MANIFEST-") ||
						strings.HasSuffix(path, ".log") || // the state never writes to it
						strings.HasSuffix(path, ".tail") || // a power loss may do the same
						(how == "cut" && (strings.HasSuffix(path, "/watermarks") || strings.HasSuffix(path, "/votes"))); !harmless {
						t.Errorf("%s was %s without any error", path, how)
					}
					continue
				}
				found++
				var corrupt *storage.CorruptError
				var damaged *storage.DamagedError
				switch {
				case errors.As(err, &damaged):
					if damaged.Path != path {
						t.Errorf("%s %s: %v", path, how, err)
					}
				case !errors.As(err, &corrupt) || corrupt.Remedy == "" || !strings.HasPrefix(corrupt.Path, want):
					t.Errorf("%s %s: %v", path, how, err)
				}
			}
		}
		if found == 0 {
			t.Errorf("no missing %s file was detected", class)
		}
	}
}

// Pebble would treat a damaged manifest as a shorter one and delete the newer tables. Open must fail before that.
func TestDamagedManifestDeletesNoTables(t *testing.T) {
	testenv.Slow(t)
	fs := storagetest.New()
	populate(t, fs, "data")
	for class, db := range map[storagetest.Class]string{storagetest.StateTable: "data/state"} {
		for _, path := range fs.Files(t, "data", storagetest.Manifest) {
			if !strings.HasPrefix(path, db+"/MANIFEST-") {
				continue
			}
			for i := range int64(8) {
				clone := fs.Kill()
				before := fmt.Sprint(clone.Files(t, "data", class))
				clone.FlipBit(t, path, i*(clone.Size(t, path)-1)/7)
				s, err := storage.Open(t.Context(), storagetest.Config(t, clone, "data"))
				if err == nil {
					must(t, s.Close()) // an old manifest, or an unsynced part
					continue
				}
				if _, ok := errors.AsType[*storage.CorruptError](err); !ok {
					t.Errorf("%s: %v", path, err)
				}
				if after := fmt.Sprint(clone.Files(t, "data", class)); after != before {
					t.Errorf("%s was rejected, but tables were deleted: got %s, want %s", path, after, before)
				}
			}
		}
	}
}

// crashWithUnsealedSegment returns a crashed file system in which one group's entries are in an unsealed segment, and
// are covered by the watermarks.
func crashWithUnsealedSegment(t *testing.T, fs *storagetest.FS) *storagetest.FS {
	t.Helper()
	cfg := storagetest.Config(t, fs, "data")
	s := open(t, cfg)
	l := s.Log(1)
	must(t, l.SetVote(3, "n1"))
	for i := uint64(1); i <= 20; i++ {
		must(t, l.Append([]storage.Entry{{Index: i, Term: 3, Data: []byte("x")}}))
	}
	must(t, l.SetTerm(4))
	must(t, storage.UpdateWatermarks(s))
	killed := fs.Crash(0, 0)
	must(t, s.Close())
	return killed
}

// Damage at the end of an unsealed segment looks like a torn write. Only the watermarks reveal it.
func TestWatermarksDetectDamagedLogTail(t *testing.T) {
	for name, damage := range map[string]func(fs *storagetest.FS, path string){
		"bit flipped": func(fs *storagetest.FS, path string) { fs.FlipBit(t, path, fs.Size(t, path)*3/4) },
		"cut":         func(fs *storagetest.FS, path string) { fs.Truncate(t, path, fs.Size(t, path)*3/4) },
		"emptied":     func(fs *storagetest.FS, path string) { fs.Truncate(t, path, 0) },
		"deleted":     func(fs *storagetest.FS, path string) { fs.Delete(t, path) },
		"directory moved away": func(fs *storagetest.FS, _ string) {
			fs.Delete(t, "data/log")
		},
	} {
		t.Run(name, func(t *testing.T) {
			fs := crashWithUnsealedSegment(t, storagetest.New())
			damage(fs, fs.Files(t, "data", storagetest.Segment)[0])
			s := open(t, storagetest.Config(t, fs, "data"))
			l := s.Log(1)
			var damaged *storage.DamagedError
			if err := l.Damage(); !errors.As(err, &damaged) || !errors.Is(err, storage.ErrCorrupt) {
				t.Fatalf("damage: %v (log ends at %d, term %d)", err, l.Last(), l.Term())
			}
			if !strings.Contains(damaged.Error(), "synced up to entry 20 of term 3") {
				t.Errorf("%+v", damaged)
			}
			for what, err := range map[string]error{
				"vote": l.SetVote(9, "n2"), "term": l.SetTerm(9), "append": l.Append(entry(21)), "truncate": l.TruncateFrom(1),
			} {
				if !errors.As(err, &damaged) {
					t.Errorf("%s with a damaged log: %v", what, err)
				}
			}
			must(t, s.Close())
			s = open(t, storagetest.Config(t, fs, "data"))
			l = s.Log(1)
			if l.Damage() == nil {
				t.Fatal("Damage() = nil after reopening")
			}
			if err := s.Log(2).SetVote(1, "n1"); err != nil {
				t.Errorf("another group: %v", err)
			}
			must(t, l.Reseed())
			check := func(l *storage.Log) {
				t.Helper()
				_, _, voted := l.Vote()
				if l.Damage() != nil || l.Last() != 0 || l.Term() != 0 || voted || l.Generation() != 1 {
					t.Fatalf("after Reseed: damage %v, last %d, term %d, voted %v, generation %d", l.Damage(), l.Last(),
						l.Term(), voted, l.Generation())
				}
			}
			check(l)
			after := fs.Crash(0, 0)
			must(t, s.Close())
			s = open(t, storagetest.Config(t, after, "data"))
			check(s.Log(1))
			must(t, s.Log(1).Append(entry(1)))
			must(t, s.Close())
		})
	}
}

// An entry can be acknowledged as soon as Append returns, long before the watermark file covers it.
func TestDamageToTheLastAppendIsDetectedAfterAKill(t *testing.T) {
	for name, damage := range map[string]func(fs *storagetest.FS, path string){
		"bit flipped":  func(fs *storagetest.FS, path string) { fs.FlipBit(t, path, fs.Size(t, path)-1) },
		"cut":          func(fs *storagetest.FS, path string) { fs.Truncate(t, path, fs.Size(t, path)-1) },
		"deleted":      func(fs *storagetest.FS, path string) { fs.Delete(t, path) },
		"list deleted": func(fs *storagetest.FS, _ string) { fs.Delete(t, "data/log/00000001.list") },
	} {
		t.Run(name, func(t *testing.T) {
			openWithoutWatermarks := func(fs *storagetest.FS) *storage.Store {
				cfg := storagetest.Config(t, fs, "data")
				cfg.WatermarkInterval = time.Hour
				return open(t, cfg)
			}
			fs := storagetest.New()
			s := openWithoutWatermarks(fs)
			must(t, s.Log(1).Append(entry(1)))
			must(t, s.Log(1).Append(entry(2)))
			for range 2 { // a restart must preserve the evidence
				fs = fs.Kill()
				must(t, s.Close())
				s = openWithoutWatermarks(fs)
				must(t, s.Log(1).Damage())
			}
			fs = fs.Kill()
			must(t, s.Close())
			damage(fs, fs.Files(t, "data", storagetest.Segment)[0])
			s = openWithoutWatermarks(fs)
			if err := s.Log(1).Damage(); err == nil || !strings.Contains(err.Error(), "synced up to entry 2") {
				t.Errorf("Damage() = %v, and the log ends at %d", err, s.Log(1).Last())
			}
			must(t, s.Close())
		})
	}
}

// A power loss may tear the tail watermark, so a bad one is no evidence of damage to the log. It is reported, though.
func TestUnreadableTailWatermarkIsLogged(t *testing.T) {
	for _, corrupt := range []bool{false, true} {
		fs := storagetest.New()
		s := open(t, storagetest.Config(t, fs, "data"))
		must(t, s.Log(1).Append(entry(1)))
		fs = fs.Kill()
		must(t, s.Close())
		if corrupt {
			fs.FlipBit(t, "data/log/00000001.tail", 0)
		}
		cfg, log := storagetest.Config(t, fs, "data"), &logBuffer{}
		cfg.Logger = log.logger()
		s = open(t, cfg)
		must(t, s.Log(1).Damage())
		if logged := log.contains("cannot read the tail watermark"); logged != corrupt {
			t.Errorf("corrupt: %t, logged: %t", corrupt, logged)
		}
		must(t, s.Close())
	}
}

// No crash makes an intact log look damaged, even while its tail is repeatedly truncated and replaced.
func TestIntactLogNeverReportsDamage(t *testing.T) {
	testenv.Slow(t)
	for _, point := range []string{"truncate.marked", "segment.sealed", "list.before", "list.synced", "append.before", "append.synced"} {
		for skip := range 8 {
			fs := storagetest.New()
			s := open(t, storagetest.Config(t, fs, "data"))
			l := s.Log(1)
			crashed := fs.CrashAt(point, skip, 50*(skip%3), uint64(skip))
			for term := uint64(1); term <= 9; term++ {
				first := l.Last() + 1
				if term%3 == 0 && first > 4 {
					first -= 3
					must(t, l.TruncateFrom(first))
				}
				var add []storage.Entry
				for i := first; i < first+5; i++ {
					add = append(add, storage.Entry{Index: i, Term: term})
				}
				must(t, l.Append(add))
				must(t, l.TruncateFrom(first+2)) // a shorter tail of the same term
				time.Sleep(3 * time.Millisecond)
			}
			must(t, s.Close())
			select {
			case next := <-crashed:
				s := open(t, storagetest.Config(t, next, "data"))
				if err := s.Log(1).Damage(); err != nil {
					t.Errorf("%s/%d: %v", point, skip, err)
				}
				must(t, s.Close())
			default:
				if skip < 2 {
					t.Errorf("%s was not reached", point)
				}
			}
		}
	}
}

func TestReseedIsFinishedAfterACrash(t *testing.T) {
	for _, point := range []string{"reseed.marked", "reseed.discarded", "list.before", "list.synced", "vote.written", "reseed.done"} {
		t.Run(point, func(t *testing.T) {
			fs := storagetest.New()
			cfg := storagetest.Config(t, fs, "data")
			cfg.WatermarkInterval = time.Hour // the background copy of the vote would reach vote.written before Reseed does
			s := open(t, cfg)
			must(t, s.Log(1).SetVote(5, "n1"))
			must(t, s.Log(1).Append([]storage.Entry{{Index: 1, Term: 5}}))
			crashed := fs.CrashAt(point, 0, 0, 0)
			must(t, s.Log(1).Reseed())
			must(t, s.Close())
			s = open(t, storagetest.Config(t, await(t, "the crash point", crashed), "data"))
			defer func() { must(t, s.Close()) }()
			l := s.Log(1)
			if _, _, voted := l.Vote(); l.Generation() != 1 || l.Last() != 0 || voted || l.Damage() != nil {
				t.Fatalf("generation %d, last %d, voted %v, damage %v", l.Generation(), l.Last(), voted, l.Damage())
			}
		})
	}
}

// A state below its watermark has lost data, even if Pebble can open it.
func TestRestoredOldStateIsRejected(t *testing.T) {
	fs := storagetest.New()
	cfg := storagetest.Config(t, fs, "data")
	commit := func(s *storage.Store, n uint64) {
		b := stateOf(t, s, 1).NewBatch()
		b.Set([]byte("k"), fmt.Append(nil, n))
		must(t, b.Commit(n))
	}
	s := open(t, cfg)
	commit(s, 5)
	must(t, s.Close())
	older := fs.Kill()
	s = open(t, cfg)
	commit(s, 9)
	must(t, s.Close())
	// Simulate restoring an old copy of the databases.
	for _, path := range fs.Files(t, "data", storagetest.Small) {
		older.Replace(t, path, fs.Bytes(t, path))
	}
	s, err := storage.Open(t.Context(), storagetest.Config(t, older, "data"))
	if err == nil {
		_, err = s.State(1)
		must(t, s.Close())
	}
	var corrupt *storage.CorruptError
	if !errors.As(err, &corrupt) || (corrupt.Path != "data/state" && corrupt.Path != "data/log") {
		t.Fatal(err)
	}
}

func TestMissingStateIsRecreated(t *testing.T) {
	fs := storagetest.New()
	populate(t, fs, "data")
	fs.Delete(t, "data/state")
	for range 2 {
		s := open(t, storagetest.Config(t, fs, "data"))
		if st := stateOf(t, s, 1); st.Applied() != 0 || s.Log(1).Last() != entries || s.Log(1).Damage() != nil {
			t.Fatalf("applied %d last %d %v", st.Applied(), s.Log(1).Last(), s.Log(1).Damage())
		}
		must(t, s.Close())
	}
}

func TestCorruptErrorIncludesRemedy(t *testing.T) {
	err := error(&storage.CorruptError{Path: "d/watermarks", Remedy: "do this", Err: errors.New("cause")})
	if text := err.Error(); !strings.Contains(text, "d/watermarks") || !strings.Contains(text, "do this") ||
		!strings.Contains(text, "cause") {
		t.Fatal(text)
	}
	if text := (&storage.CorruptError{Path: "d/watermarks", Remedy: "do this"}).Error(); !strings.Contains(text, "do this") {
		t.Fatal(text)
	}
}

// Each source is intact, and has entries with the same indexes and sizes as the segment that it replaces.
func TestG18MisplacedAndStaleSegmentsAreDetected(t *testing.T) {
	for _, source := range []string{"another group", "another node", "an earlier segment"} {
		t.Run(source, func(t *testing.T) {
			fs := storagetest.New()
			fill := func(dir string, reseed bool) (segments []string) {
				s := open(t, storagetest.Config(t, fs, dir))
				for _, group := range []uint32{1, 2} {
					log := s.Log(group)
					if reseed {
						must(t, log.Reseed())
					}
					must(t, log.Append([]storage.Entry{{Index: 1, Term: 1, Data: []byte("order")}}))
				}
				must(t, s.Close())
				return fs.Files(t, dir, storagetest.Segment)
			}
			earlier := fs.Bytes(t, fill("a", false)[0])
			own := fill("a", true)
			content := map[string][]byte{
				"another group": fs.Bytes(t, own[1]), "an earlier segment": earlier,
			}
			fill("b", false)
			content["another node"] = fs.Bytes(t, fill("b", true)[0])
			fs.Replace(t, own[0], content[source])

			s := open(t, storagetest.Config(t, fs, "a"))
			defer s.Close()
			if s.Log(1).Damage() == nil || s.Log(2).Damage() != nil {
				t.Errorf("the groups report the damage %v and %v, want it in the first only", s.Log(1).Damage(), s.Log(2).Damage())
			}
		})
	}
}
