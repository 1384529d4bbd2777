package storage

import (
	"io"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// guard wraps the file system of a Store. It retries operations when the disk is full, times syncs, and tracks how much of each
// manifest (Pebble's list of a database's tables) has been synced. That length, called the watermark, lets the next Open detect a
// truncated manifest.
//
// Pebble's vfs.OnDiskFull is not enough, because it does not recognize quota errors and retries only once. When two writers
// compete for a little free space, one writer would fail fatally.
type guard struct {
	vfs.FS
	space  *spaceMonitor
	synced func(path string, class disk.Class, took time.Duration)
	failed func(path string, err error) // terminates the process
	armed  atomic.Bool                  // set when Open has finished; unrecoverable write errors are then fatal
	syncs  syncTimer

	compactionFailed atomic.Bool // a compaction ran out of space, so the next compaction waits in Create

	mu           sync.Mutex
	lastOpened   string                       // the file last opened for reading; reported as damaged if pebble.Open finds corruption
	manifests    map[string]manifestWatermark // the manifest in use in each directory
	nextManifest manifestWatermark            // a new manifest that is synced, but not yet in use
}

// manifestWatermark is the name and synced length of a manifest.
type manifestWatermark struct {
	name string
	size int64
}

func newGuard(fs vfs.FS, sp *spaceMonitor, synced func(string, disk.Class, time.Duration), failed func(string, error)) *guard {
	return &guard{FS: fs, space: sp, synced: synced, failed: failed, manifests: make(map[string]manifestWatermark)}
}

// Unwrap implements vfs.FS.
func (g *guard) Unwrap() vfs.FS { return g.FS }

// descriptorWait is how long an open Store waits for a free file descriptor before terminating the process. The wait is shorter
// than the time after which package raft reports a blocked write as a hung disk.
const descriptorWait = 5 * time.Second

// retry repeats op while op fails for lack of disk space or of file descriptors. These errors must not reach Pebble, which would
// treat them as a failed disk or as corruption.
func (g *guard) retry(path string, op func() error) error {
	var waited time.Duration
	for {
		err := op()
		if isNoDescriptor(err) && g.armed.Load() {
			// The process is out of file descriptors. Wait, because connections that close may soon free some. While the Store is
			// still opening (armed is false), the error is returned without a wait.
			const pause = 20 * time.Millisecond
			if waited >= descriptorWait {
				g.failed(path, err)
			}
			time.Sleep(pause)
			waited += pause
		} else if err == nil || !isNoSpace(err) || !g.space.wait(path) {
			// The operation has succeeded or failed for another reason, or the Store was closed during the wait.
			return err
		}
	}
}

// check terminates the process if a write to a segment of a Raft log or to a manifest has failed. Pebble would also stop after a
// failed manifest write, but sometimes by panicking with locks held, and without mentioning the disk. For other files, and during
// Open, check returns err.
func (g *guard) check(path string, err error) error {
	if err != nil && g.armed.Load() {
		switch disk.ClassOf(path) {
		case disk.Segment, disk.Manifest:
			g.failed(path, err)
		}
	}
	return err
}

// compactionCategory is Pebble's write category for the output of a compaction.
const compactionCategory vfs.DiskWriteCategory = "pebble-compaction"

func (g *guard) Create(name string, category vfs.DiskWriteCategory) (f vfs.File, err error) {
	compaction := category == compactionCategory
	if compaction && g.compactionFailed.Swap(false) {
		// The previous compaction ran out of disk space. Wait for space here, because Pebble restarts a failed compaction
		// immediately, and would otherwise spin.
		g.space.wait(name)
	}
	err = g.retry(name, func() (err error) { f, err = g.FS.Create(name, category); return err })
	f = g.wrap(name, f, true)
	if gf, ok := f.(*guardFile); ok {
		gf.compaction = compaction
	}
	return f, g.check(name, err)
}

func (g *guard) Open(name string, opts ...vfs.OpenOption) (f vfs.File, err error) {
	g.mu.Lock()
	g.lastOpened = name
	g.mu.Unlock()
	err = g.retry(name, func() (err error) { f, err = g.FS.Open(name, opts...); return err })
	return f, err
}

func (g *guard) OpenReadWrite(name string, category vfs.DiskWriteCategory, opts ...vfs.OpenOption) (f vfs.File, err error) {
	err = g.retry(name, func() (err error) { f, err = g.FS.OpenReadWrite(name, category, opts...); return err })
	return g.wrap(name, f, false), err
}

func (g *guard) OpenDir(name string) (f vfs.File, err error) {
	err = g.retry(name, func() (err error) { f, err = g.FS.OpenDir(name); return err })
	return g.wrap(name, f, false), err
}

func (g *guard) List(dir string) (names []string, err error) {
	err = g.retry(dir, func() (err error) { names, err = g.FS.List(dir); return err })
	return names, err
}

func (g *guard) Link(oldname, newname string) error {
	return g.retry(newname, func() error { return g.FS.Link(oldname, newname) })
}

func (g *guard) Remove(name string) error {
	return g.retry(name, func() error { return g.FS.Remove(name) })
}

func (g *guard) RemoveAll(name string) error {
	return g.retry(name, func() error { return g.FS.RemoveAll(name) })
}

func (g *guard) Rename(oldname, newname string) error {
	return g.check(newname, g.retry(newname, func() error { return g.FS.Rename(oldname, newname) }))
}

// MkdirAll ignores the requested mode, because Pebble asks for a directory that every user can read.
func (g *guard) MkdirAll(dir string, _ os.FileMode) error {
	return g.retry(dir, func() error { return g.FS.MkdirAll(dir, privateDirectory) })
}

func (g *guard) Lock(name string) (c io.Closer, err error) {
	err = g.retry(name, func() (err error) { c, err = g.FS.Lock(name); return err })
	return c, err
}

func (g *guard) wrap(name string, f vfs.File, created bool) vfs.File {
	if f == nil {
		return nil
	}
	return &guardFile{File: f, g: g, name: name, class: disk.ClassOf(name), manifest: created && isManifest(g.PathBase(name))}
}

// lastOpenedFile returns the file that was last opened for reading.
func (g *guard) lastOpenedFile() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.lastOpened
}

// manifestSynced records the synced length of a manifest.
func (g *guard) manifestSynced(path string, size int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	dir := g.PathDir(path)
	m := manifestWatermark{name: g.PathBase(path), size: size}
	if g.manifests[dir].name != m.name {
		// This manifest is new. Pebble uses it only after naming it in the marker file, which identifies the current manifest, so
		// keep it out of the watermark until then. Otherwise, after a crash in between, Open would expect the new manifest, find
		// the old one, and report damage.
		g.nextManifest = m
		return
	}
	g.manifests[dir] = m
}

// manifestInstalled records that Pebble has switched to the new manifest, g.nextManifest: the marker file in dir now durably
// names that manifest. From now on, the watermark of dir refers to the new manifest.
func (g *guard) manifestInstalled(dir string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.manifests[dir] = g.nextManifest
}

// manifestOf returns the watermark of the manifest that is in use in dir, or false if no manifest in dir was written through g.
func (g *guard) manifestOf(dir string) (manifestWatermark, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	m, ok := g.manifests[dir]
	return m, ok
}

// guardFile is a file opened through a guard.
type guardFile struct {
	vfs.File
	g        *guard
	name     string
	class    disk.Class
	manifest bool
	written  int64 // bytes written to a manifest, which has a single writer

	compaction bool // the file is the output of a compaction
}

// shouldRetry waits for disk space if err is ENOSPC or EDQUOT, and reports whether to repeat the write.
//
// A compaction fails instead of waiting. While it waited, its partial output would occupy the last free bytes, and so block the
// writes that delete messages. The complete output might also never fit. After the failure, Pebble removes the output and starts
// another compaction, which waits in guard.Create.
func (f *guardFile) shouldRetry(err error) bool {
	if !isNoSpace(err) {
		return false
	}
	if f.compaction {
		f.g.compactionFailed.Store(true)
		return false
	}
	return f.g.space.wait(f.name)
}

func (f *guardFile) Write(p []byte) (n int, err error) {
	for {
		var m int
		m, err = f.File.Write(p[n:])
		n += m
		if f.manifest {
			f.written += int64(m)
		}
		if !f.shouldRetry(err) {
			return n, f.g.check(f.name, err)
		}
	}
}

func (f *guardFile) WriteAt(p []byte, off int64) (n int, err error) {
	for {
		var m int
		m, err = f.File.WriteAt(p[n:], off+int64(n))
		n += m
		if !f.shouldRetry(err) {
			return n, f.g.check(f.name, err)
		}
	}
}

// Sync never retries, because a successful sync after a failed sync guarantees nothing. What happens after a failure depends on
// the file:
//   - For a segment or a manifest, the process terminates; see guard.check.
//   - For the output of a compaction, Sync returns the error at once; see shouldRetry.
//   - For other files, Sync waits for disk space before returning ENOSPC, so that a flush that restarts with a new file does not
//     spin.
func (f *guardFile) Sync() error { return f.sync(f.File.Sync) }

func (f *guardFile) SyncData() error {
	if f.class != disk.Segment && f.class != disk.Small {
		// Store.SyncTimes estimates how long a commit takes, so it measures only the syncs of Raft log segments and of small
		// files such as votes. Leave other files out, because the sync of a large Pebble table says little about a commit.
		return f.sync(f.File.SyncData)
	}
	return f.sync(func() error { return f.g.syncs.measure(f.File.SyncData) })
}

func (f *guardFile) sync(op func() error) error {
	start := time.Now()
	err := op()
	f.g.synced(f.name, f.class, time.Since(start))
	if err != nil {
		err = f.g.check(f.name, err)
		f.shouldRetry(err) // called only to wait for disk space
		return err
	}
	if f.manifest {
		// The synced length is later stored in the watermark file, so that Open can detect a truncated manifest; see
		// verifyManifest.
		f.g.manifestSynced(f.name, f.written)
	}
	return nil
}
