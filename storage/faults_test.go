package storage_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

func entry(i uint64) []storage.Entry {
	return []storage.Entry{{Index: i, Term: 1, Data: fmt.Appendf(nil, "entry %d", i)}}
}

// logBuffer collects log output.
type logBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.Write(p)
}

func (l *logBuffer) contains(what string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Contains(l.buf.String(), what)
}

func (l *logBuffer) logger() *slog.Logger { return slog.New(slog.NewTextHandler(l, nil)) }

// started runs fn in a goroutine, and returns a channel that is closed when it returns.
func started(fn func()) <-chan struct{} {
	done := make(chan struct{})
	go func() {
		defer close(done)
		fn()
	}()
	return done
}

func isDone(done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}

// A failed write or sync is fatal. The failing call never returns, later calls fail, and earlier writes survive a power
// loss.
func TestFailedWriteIsFatal(t *testing.T) {
	flush := func(st *storage.State) {
		b := st.NewBatch()
		b.Set([]byte("k"), []byte("v"))
		if b.Commit(1) == nil {
			st.Flush(context.Background())
		}
	}
	for name, c := range map[string]struct {
		fault storagetest.Fault
		act   func(l *storage.Log, st *storage.State)
	}{
		"segment sync": {
			storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Sync, Times: 1},
			func(l *storage.Log, _ *storage.State) { l.Append(entry(2)) },
		},
		"segment write": {
			storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Write, Times: 1},
			func(l *storage.Log, _ *storage.State) { l.Append(entry(2)) },
		},
		"votes write": {
			storagetest.Fault{Classes: []storagetest.Class{storagetest.Small}, Op: storagetest.Write, Times: 1},
			func(l *storage.Log, _ *storage.State) { l.SetVote(5, "n2") },
		},
		"votes sync": {
			storagetest.Fault{Classes: []storagetest.Class{storagetest.Small}, Op: storagetest.Sync, Times: 1},
			func(l *storage.Log, _ *storage.State) { l.SetVote(5, "n2") },
		},
		"segment sync of a truncation": {
			storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Sync, Times: 1},
			func(l *storage.Log, _ *storage.State) { l.TruncateFrom(1) },
		},
		"state table write": {
			storagetest.Fault{Classes: []storagetest.Class{storagetest.StateTable}, Op: storagetest.Write},
			func(_ *storage.Log, st *storage.State) { flush(st) },
		},
		"state table sync": {
			storagetest.Fault{Classes: []storagetest.Class{storagetest.StateTable}, Op: storagetest.Sync},
			func(_ *storage.Log, st *storage.State) { flush(st) },
		},
		"manifest write": {
			storagetest.Fault{Classes: []storagetest.Class{storagetest.Manifest}, Op: storagetest.Write},
			func(_ *storage.Log, st *storage.State) { flush(st) },
		},
		"manifest sync": {
			storagetest.Fault{Classes: []storagetest.Class{storagetest.Manifest}, Op: storagetest.Sync},
			func(_ *storage.Log, st *storage.State) { flush(st) },
		},
		"watermark write": {
			storagetest.Fault{Classes: []storagetest.Class{storagetest.Small}, Op: storagetest.Write, Times: 1},
			func(l *storage.Log, _ *storage.State) { l.TruncateFrom(1) },
		},
		"watermark sync": {
			storagetest.Fault{Classes: []storagetest.Class{storagetest.Small}, Op: storagetest.Sync, Times: 1},
			func(l *storage.Log, _ *storage.State) { l.TruncateFrom(1) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			fs, fatal := storagetest.New(), storagetest.NewFatal()
			cfg := storagetest.Config(t, fs, "data")
			cfg.Fatal = fatal.Func
			cfg.WatermarkInterval = time.Hour // so that the fault hits the call, not a background update
			s := open(t, cfg)
			l, st := s.Log(1), stateOf(t, s, 1)
			must(t, l.Append(entry(1)))
			must(t, storage.UpdateWatermarks(s)) // so that there is a watermark to lower
			c.fault.Err = syscall.EIO
			fs.Inject(c.fault)
			returned := started(func() { c.act(l, st) })
			await(t, "a fatal error", fatal.Done())
			until(t, "Err is set", func() bool { return s.Err() != nil })
			if !errors.Is(fatal.Err(), syscall.EIO) || !errors.Is(s.Err(), syscall.EIO) {
				t.Errorf("fatal %v, store %v", fatal.Err(), s.Err())
			}
			fs.Clear()
			for what, call := range map[string]func() error{
				"append":   func() error { return s.Log(2).Append(entry(1)) },
				"vote":     func() error { return s.Log(2).SetVote(1, "x") },
				"commit":   func() error { b := st.NewBatch(); b.Set(nil, nil); return b.Commit(9) },
				"truncate": func() error { return s.Log(2).TruncateFrom(1) },
				"flush":    func() error { return st.Flush(t.Context()) },
				"get":      func() error { _, err := st.Get(nil); return err },
			} {
				if err := call(); !errors.Is(err, syscall.EIO) {
					t.Errorf("%s after the failure: %v", what, err)
				}
			}
			if err := s.Close(); err == nil {
				t.Error("Close succeeded after a fatal error")
			}
			if name != "state table write" && name != "state table sync" && !strings.HasPrefix(name, "manifest") && isDone(returned) {
				t.Error("the failing call returned")
			}
			after := open(t, storagetest.Config(t, fs.Crash(0, 0), "data"))
			defer func() { must(t, after.Close()) }()
			if e, err := after.Log(1).Entry(1); err != nil || string(e.Data) != "entry 1" {
				t.Errorf("entry 1 after the crash: %v", err)
			}
			if err := after.Log(1).Damage(); err != nil {
				t.Error(err)
			}
		})
	}
}

// After one write to the watermark file has failed, no later write may succeed: a sync after a failed sync guarantees
// nothing.
func TestFailedWatermarkWriteIsNotRetried(t *testing.T) {
	for _, op := range []storagetest.Op{storagetest.Write, storagetest.Sync} {
		t.Run(op.String(), func(t *testing.T) {
			fs, fatal := storagetest.New(), storagetest.NewFatal()
			cfg := storagetest.Config(t, fs, "data")
			cfg.Fatal, cfg.WatermarkInterval = fatal.Func, time.Hour
			s := open(t, cfg)
			must(t, s.Log(1).Append(entry(1)))
			must(t, storage.UpdateWatermarks(s))
			must(t, s.Log(1).Append(entry(2)))
			fs.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Small}, Op: op, Times: 1, Err: syscall.EIO})
			if err := storage.UpdateWatermarks(s); !errors.Is(err, syscall.EIO) {
				t.Fatal(err)
			}
			returned := started(func() { s.Log(1).TruncateFrom(1) })
			select {
			case <-fatal.Done():
			case <-returned:
				t.Fatal("TruncateFrom returned after the watermark file had failed")
			case <-time.After(waitTimeout):
				t.Fatal("TruncateFrom neither returned nor called Fatal")
			}
			if err := fatal.Err(); !errors.Is(err, syscall.EIO) {
				t.Error(err)
			}
		})
	}
}

// The disk fills up under concurrent writers. None of them gets an error, and all continue when there is space.
func TestWritesWaitOnFullDisk(t *testing.T) {
	fs := storagetest.New()
	cfg := storagetest.Config(t, fs, "data")
	log := &logBuffer{}
	cfg.Logger = log.logger()
	fs.SetFree(8 << 20)
	s := open(t, cfg)
	st := stateOf(t, s, 1)
	done := make(chan error, 2)
	const n = 1000
	go func() {
		var err error
		for i := uint64(1); i <= n && err == nil; i++ {
			err = s.Log(1).Append([]storage.Entry{{Index: i, Term: 1, Data: make([]byte, 16<<10)}})
		}
		done <- err
	}()
	go func() {
		var err error
		b := st.NewBatch()
		for i := uint64(1); i <= n && err == nil; i++ {
			b.Set(fmt.Append(nil, i), make([]byte, 8<<10))
			err = b.Commit(i)
		}
		done <- err
	}()
	var sp storage.Space
	until(t, "writes are waiting", func() bool { sp = s.Space(); return sp.Waiting })
	if sp.Level != storage.SpaceFull {
		t.Fatalf("%+v", sp)
	}
	// Free a little at a time, so that each writer hits ENOSPC repeatedly.
	for range 20 {
		fs.SetFree(fs.Free() + 100<<10)
		time.Sleep(2 * cfg.SpaceInterval)
	}
	if err := s.Err(); err != nil {
		t.Fatal(err)
	}
	fs.SetFree(1 << 30)
	for range 2 {
		must(t, await(t, "the writers", done))
	}
	must(t, st.Flush(t.Context()))
	until(t, "the level is ok again", func() bool { return s.Space().Level == storage.SpaceOK && !s.Space().Waiting })
	if !log.contains("disk is full") || !log.contains("disk space is available again") {
		t.Error("the full disk or the recovery was not logged")
	}
	must(t, s.Close())
	s = open(t, storagetest.Config(t, fs.Crash(0, 0), "data"))
	defer func() { must(t, s.Close()) }()
	if s.Log(1).Last() != n || stateOf(t, s, 1).Applied() != n {
		t.Fatalf("last %d applied %d", s.Log(1).Last(), stateOf(t, s, 1).Applied())
	}
}

// Pebble immediately retries a flush that ran out of space. That must not become a busy loop.
func TestFlushWithoutSpaceDoesNotSpin(t *testing.T) {
	for _, op := range []storagetest.Op{storagetest.Write, storagetest.Sync, storagetest.Create} {
		t.Run(op.String(), func(t *testing.T) {
			fs := storagetest.New()
			cfg := storagetest.Config(t, fs, "data")
			cfg.SpaceInterval = 20 * time.Millisecond
			s := open(t, cfg)
			st := stateOf(t, s, 1)
			b := st.NewBatch()
			b.Set([]byte("k"), []byte("v"))
			must(t, b.Commit(1))
			before := fs.Hits()
			remove := fs.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.StateTable}, Op: op, Err: syscall.ENOSPC})
			flushed := started(func() { must(t, st.Flush(context.Background())) })
			until(t, "a few retries", func() bool { return fs.Hits()-before >= 3 })
			begun, hits := time.Now(), fs.Hits()
			time.Sleep(5 * cfg.SpaceInterval)
			n := fs.Hits() - hits
			if polls := int(time.Since(begun)/cfg.SpaceInterval) + 2; n > polls {
				t.Errorf("%d attempts in %d poll intervals", n, polls)
			}
			if isDone(flushed) {
				t.Error("flushed without space")
			}
			if err := s.Log(1).Append(entry(1)); err != nil {
				t.Errorf("Append during the blocked flush: %v", err)
			}
			remove()
			await(t, "the flush", flushed)
			must(t, s.Close())
		})
	}
}

func TestReserveIsReleasedAndRecreated(t *testing.T) {
	fs := storagetest.New()
	cfg := storagetest.Config(t, fs, "data")
	cfg.Reserve = 3 << 20
	log := &logBuffer{}
	cfg.Logger = log.logger()
	fs.SetFree(100 << 20)
	s := open(t, cfg)
	until(t, "the reserve file exists", func() bool { return s.Space().Reserve == cfg.Reserve })
	if files := fs.Files(t, "data", storagetest.ReserveFile); len(files) != 1 || fs.Size(t, files[0]) != cfg.Reserve {
		t.Fatalf("files %v", files)
	}
	fs.SetFree(10) // the entry fits only after the reserve is released
	must(t, s.Log(1).Append(entry(1)))
	until(t, "the reserve is released", func() bool { return s.Space().Reserve == 0 })
	if len(fs.Files(t, "data", storagetest.ReserveFile)) != 0 || !log.contains("released the reserve file") {
		t.Fatal("the reserve file still exists, or its release was not logged")
	}
	// The reserve is not recreated until it fits with a margin above LowSpace.
	fs.SetFree(cfg.LowSpace + cfg.Reserve)
	time.Sleep(20 * cfg.SpaceInterval)
	if s.Space().Reserve != 0 {
		t.Fatal("the reserve was recreated although that makes the disk low")
	}
	fs.SetFree(100 << 20)
	until(t, "the reserve is recreated", func() bool { return s.Space().Reserve == cfg.Reserve })
	must(t, s.Close())
	s = open(t, cfg)
	until(t, "the existing reserve is adopted", func() bool { return s.Space().Reserve == cfg.Reserve })
	must(t, s.Close())
	reserve := fs.Files(t, "data", storagetest.ReserveFile)[0]
	fs.Truncate(t, reserve, cfg.Reserve/2)
	s = open(t, cfg)
	until(t, "a short reserve is replaced", func() bool { return s.Space().Reserve == cfg.Reserve })
	if size := fs.Size(t, reserve); size != cfg.Reserve {
		t.Errorf("the reserve has %d bytes", size)
	}
	must(t, s.Close())
}

// Under a quota the reported free space is unreliable. The released space must go to the blocked writes, not straight
// into a new reserve.
func TestReserveBacksOffUnderQuota(t *testing.T) {
	fs := storagetest.New()
	cfg := storagetest.Config(t, fs, "data")
	cfg.Reserve = 3 << 20
	fs.Inject(storagetest.Fault{Op: storagetest.Usage, Err: vfs.ErrUnsupported})
	s := open(t, cfg)
	until(t, "the reserve file exists", func() bool { return s.Space().Reserve == cfg.Reserve })
	quota := storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Write, Err: syscall.EDQUOT, Times: 1}
	fs.Inject(quota)
	must(t, s.Log(1).Append(entry(1)))
	for range 20 {
		hits := fs.Hits()
		until(t, "a poll", func() bool { return fs.Hits() > hits })
	}
	if files := fs.Files(t, "data", storagetest.ReserveFile); len(files) != 0 {
		t.Errorf("%s was recreated immediately", files)
	}
	backoff := storage.ReserveBackoff(s)
	quota.Times = 2
	fs.Inject(quota)
	must(t, s.Log(1).Append(entry(2)))
	until(t, "the backoff doubles", func() bool { return storage.ReserveBackoff(s) == 2*backoff })
	storage.SetReserveBackoff(s, time.Millisecond)
	until(t, "the reserve is recreated", func() bool { return s.Space().Reserve == cfg.Reserve })
	must(t, s.Close())
}

func TestOpenWaitsOnFullDisk(t *testing.T) {
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	must(t, s.Log(1).Append(entry(1)))
	killed := fs.Kill()
	must(t, s.Close())

	// SetFree would not work here, because Open deletes obsolete files and so frees space.
	remove := killed.Inject(storagetest.Fault{Op: storagetest.Write, Err: syscall.ENOSPC})
	cfg := storagetest.Config(t, killed, "data")
	log := &logBuffer{}
	cfg.Logger = log.logger()
	ctx, cancel := context.WithCancelCause(t.Context())
	opened := make(chan error, 1)
	go func() {
		_, err := storage.Open(ctx, cfg)
		opened <- err
	}()
	until(t, "the full disk is logged", func() bool { return log.contains("disk is full") })
	select {
	case err := <-opened:
		t.Fatalf("open returned without space: %v", err)
	default:
	}
	cause := errors.New("canceled by the operator")
	cancel(cause)
	if err := await(t, "Open returns", opened); !errors.Is(err, cause) || !strings.Contains(err.Error(), "disk is full") {
		t.Fatal(err)
	}
	// The abandoned Open finishes once there is space, and unlocks the directory.
	remove()
	until(t, "the directory is unlocked", func() bool {
		s, err := storage.Open(t.Context(), storagetest.Config(t, killed, "data"))
		if err != nil {
			if !errors.Is(err, storage.ErrLocked) {
				t.Fatal(err)
			}
			return false
		}
		defer func() { must(t, s.Close()) }()
		return s.Log(1).Last() == 1
	})
}

func TestCloseDoesNotWaitForAFullDisk(t *testing.T) {
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	must(t, s.Log(1).Append(entry(1)))
	b := stateOf(t, s, 1).NewBatch()
	b.Set([]byte("k"), []byte("v"))
	must(t, b.Commit(1))
	remove := fs.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Write, Err: syscall.ENOSPC})
	waiting := started(func() { must(t, s.Log(1).Append(entry(2))) }) // a call in progress
	until(t, "a write is waiting", func() bool { return s.Space().Waiting })
	if err := s.Close(); err == nil || !strings.Contains(err.Error(), "full") {
		t.Fatal(err)
	}
	defer func() {
		remove()
		await(t, "the blocked append", waiting)
	}()
	s = open(t, storagetest.Config(t, fs.Crash(0, 0), "data"))
	defer func() { must(t, s.Close()) }()
	if s.Log(1).Last() != 1 {
		t.Fatal("a synced entry was lost")
	}
}

// A hung disk is reported, and blocks only the calls that sync.
func TestHungDiskBlocksOnlySyncs(t *testing.T) {
	fs := storagetest.New()
	cfg := storagetest.Config(t, fs, "data")
	cfg.SlowDisk = 5 * time.Millisecond
	cfg.WatermarkInterval = time.Hour
	log := &logBuffer{}
	cfg.Logger = log.logger()
	s := open(t, cfg)
	must(t, s.Log(1).Append(entry(1)))
	release := make(chan struct{})
	fs.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Sync, Hang: release})
	done := started(func() { must(t, s.Log(1).Append(entry(2))) })
	until(t, "the hanging disk is reported", func() bool { return log.contains("disk operation is blocked") })
	if isDone(done) || s.Log(1).Last() != 1 {
		t.Fatal("Append took effect before its sync")
	}
	if _, err := s.Log(1).Entry(2); err != storage.ErrNotFound {
		t.Fatalf("an entry can be read before it is synced: %v", err)
	}
	if e, err := s.Log(1).Entry(1); err != nil || e.Index != 1 {
		t.Fatal(err)
	}
	st := stateOf(t, s, 1)
	b := st.NewBatch()
	b.Set([]byte("k"), []byte("v"))
	must(t, b.Commit(1))
	fs.Clear()
	close(release)
	await(t, "the append", done)
	if !log.contains("slow disk") {
		t.Error("the slow sync is not reported")
	}
	must(t, s.Close())
}

func TestQuotaIsAFullDisk(t *testing.T) {
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	remove := fs.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Write, Err: syscall.EDQUOT})
	done := started(func() { must(t, s.Log(1).Append(entry(1))) })
	until(t, "writes are waiting", func() bool { return s.Space().Waiting })
	remove()
	await(t, "the append", done)
	must(t, s.Close())
}
