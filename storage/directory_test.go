package storage_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestDirectoryHasOneOwner(t *testing.T) {
	for name, fs := range map[string]*storagetest.FS{"memory": storagetest.New(), "disk": storagetest.OnDisk()} {
		t.Run(name, func(t *testing.T) {
			dir := filepath.Join(t.TempDir(), "data")
			cfg := storagetest.Config(t, fs, dir)
			s := open(t, cfg)
			if _, err := storage.Open(t.Context(), cfg); !errors.Is(err, storage.ErrLocked) {
				t.Fatalf("second Open: got %v, want ErrLocked", err)
			}
			must(t, s.Close())
			must(t, s.Close()) // Close is idempotent
			for what, change := range map[string]func(*storage.Config){
				"node":    func(c *storage.Config) { c.Node = "other" },
				"cluster": func(c *storage.Config) { c.Cluster = "other" },
			} {
				foreign := cfg
				change(&foreign)
				if _, err := storage.Open(t.Context(), foreign); !errors.Is(err, storage.ErrIdentity) {
					t.Errorf("different %s: got %v, want ErrIdentity", what, err)
				}
			}
			s = open(t, cfg) // a failed Open releases the lock
			must(t, s.Close())
		})
	}
}

func TestEmptyDirectoryIsANewReplica(t *testing.T) {
	a, b := storagetest.New(), storagetest.New()
	one := open(t, storagetest.Config(t, a, "data"))
	two := open(t, storagetest.Config(t, b, "data"))
	if one.Identity().Replica == two.Identity().Replica || one.Identity().Epoch != 1 {
		t.Fatalf("%+v %+v", one.Identity(), two.Identity())
	}
	// A directory that is restored from a copy repeats an epoch.
	copied := a.Crash(0, 0)
	for want := uint64(2); want < 4; want++ {
		must(t, one.Close())
		one = open(t, storagetest.Config(t, a, "data"))
		if one.Identity().Epoch != want {
			t.Fatalf("%+v", one.Identity())
		}
	}
	back := open(t, storagetest.Config(t, copied, "data"))
	if back.Identity().Epoch >= one.Identity().Epoch || back.Identity().Replica != one.Identity().Replica {
		t.Fatalf("%+v after %+v", back.Identity(), one.Identity())
	}
	for _, s := range []*storage.Store{one, two, back} {
		must(t, s.Close())
	}
}

// After a power loss during initialization, the next Open completes it.
func TestCreationSurvivesAPowerLoss(t *testing.T) {
	testenv.Slow(t)
	for _, point := range []string{"create.state", "create.votes", "create.complete"} {
		for _, percent := range []int{0, 40, 90} {
			for seed := range testenv.Seeds(4) {
				fs := storagetest.New()
				crashed := fs.CrashAt(point, 0, percent, seed)
				must(t, open(t, storagetest.Config(t, fs, "a/data")).Close())
				after := await(t, "the crash point "+point, crashed)
				s := open(t, storagetest.Config(t, after, "a/data"))
				must(t, s.Log(1).Append(entry(1)))
				after = after.Crash(0, 0)
				must(t, s.Close())
				s = open(t, storagetest.Config(t, after, "a/data"))
				if s.Log(1).Last() != 1 {
					t.Errorf("%s %d%% seed %d: the first entry is gone", point, percent, seed)
				}
				must(t, s.Close())
			}
		}
	}
}

// Databases without an identity file are never overwritten.
func TestMissingIdentityIsCorruption(t *testing.T) {
	fs := storagetest.New()
	populate(t, fs, "data")
	before := len(fs.Files(t, "data", storagetest.Segment))
	fs.Delete(t, "data/identity")
	_, err := storage.Open(t.Context(), storagetest.Config(t, fs, "data"))
	var corrupt *storage.CorruptError
	if !errors.As(err, &corrupt) || corrupt.Path != "data/identity" {
		t.Fatal(err)
	}
	if n := len(fs.Files(t, "data", storagetest.Segment)); n != before {
		t.Fatalf("got %d segments, want %d", n, before)
	}
}

// A database from a newer version is rejected, but not as corrupt.
func TestNewerFormatIsRejected(t *testing.T) {
	fs := storagetest.New()
	must(t, open(t, storagetest.Config(t, fs, "data")).Close())
	for _, path := range fs.Files(t, "data", storagetest.Manifest) {
		if strings.Contains(path, "/state/marker.format-version.") {
			fs.Replace(t, filepath.Dir(path)+"/marker.format-version.000999.999", nil)
		}
	}
	_, err := storage.Open(t.Context(), storagetest.Config(t, fs, "data"))
	if err == nil || !strings.Contains(err.Error(), "newer version") || errors.Is(err, storage.ErrCorrupt) {
		t.Fatal(err)
	}
}

func TestValidateReportsEveryField(t *testing.T) {
	err := storage.Config{SegmentBytes: 5, StateMemory: 5, Cache: -1, EntryCache: -1, FullSpace: 3 << 30, WatermarkInterval: -1}.Validate()
	if err == nil {
		t.Fatal("valid")
	}
	for _, field := range []string{
		"Dir", "Cluster", "Node", "Fatal", "SegmentBytes", "StateMemory", "Cache", "EntryCache", "LowSpace", "interval",
	} {
		if !strings.Contains(err.Error(), field) {
			t.Errorf("%q does not mention %s", err, field)
		}
	}
	if _, err := storage.Open(t.Context(), storage.Config{}); err == nil {
		t.Error("opened with an empty Config")
	}
	must(t, storage.Config{Dir: "d", Cluster: "c", Node: "n", Fatal: func(string, error) {}}.Validate())
}

func TestMemoryBudgetFollowsTheConfig(t *testing.T) {
	cfg := storagetest.Config(t, storagetest.New(), "data")
	s := open(t, cfg)
	defer func() { must(t, s.Close()) }()
	if got, minimum := s.MemoryBudget(), 4*cfg.StateMemory+cfg.Cache; got < minimum || got > 2*minimum {
		t.Fatalf("budget %d, memtables and cache %d", got, minimum)
	}
}

// Every file that a Store creates on a real disk has a class, so faults can target it.
func TestAllFilesHaveAClass(t *testing.T) {
	fs := storagetest.OnDisk()
	dir := filepath.Join(t.TempDir(), "data")
	cfg := storagetest.Config(t, fs, dir)
	cfg.Reserve = 1 << 20
	s := open(t, cfg)
	seedState(t, s, 1)
	must(t, s.Log(1).Append(entry(1)))
	until(t, "the reserve file exists", func() bool { return s.Space().Reserve > 0 })
	must(t, s.Close())
	for _, class := range []storagetest.Class{
		storagetest.Segment, storagetest.StateTable, storagetest.Manifest, storagetest.Small, storagetest.ReserveFile,
	} {
		if len(fs.Files(t, dir, class)) == 0 {
			t.Errorf("no file of class %s", class)
		}
	}
	for _, path := range fs.Files(t, dir, storagetest.Other) {
		if base := filepath.Base(path); base != "LOCK" && base != "log" && base != "state" {
			t.Errorf("%s has no class", path)
		}
	}
	if _, err := os.Stat(filepath.Join(dir, "identity")); err != nil {
		t.Error(err)
	}
	sp := fmt.Sprint(storage.SpaceOK, storage.SpaceWarn, storage.SpaceLow, storage.SpaceFull, storage.SpaceLevel(9))
	if sp != "ok warn low full unknown" {
		t.Error(sp)
	}
}
