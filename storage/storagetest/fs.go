package storagetest

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/internal/disk"
	"github.com/posthouse/posthouse/storage/internal/faultfs"
)

// Class, Op and Fault describe which operations fail, and how.
type (
	Class = disk.Class
	Op    = faultfs.Op
	Fault = faultfs.Fault
)

const (
	Other       = disk.Other
	Segment     = disk.Segment
	StateTable  = disk.StateTable
	Manifest    = disk.Manifest
	Small       = disk.Small
	Staging     = disk.Staging
	ReserveFile = disk.ReserveFile

	Read   = faultfs.Read
	Write  = faultfs.Write
	Sync   = faultfs.Sync
	Create = faultfs.Create
	Usage  = faultfs.Usage
)

// FS is a file system with fault injection. It is safe for concurrent use.
type FS struct {
	base   vfs.FS
	mem    *vfs.MemFS // nil on a real disk
	faults *faultfs.FS

	mu     sync.Mutex
	points []*armed
}

type armed struct {
	point string
	skip  int
	fn    func()
}

// New returns an empty in-memory file system.
func New() *FS { return newMemory(vfs.NewCrashableMem()) }

func newMemory(mem *vfs.MemFS) *FS { return &FS{base: mem, mem: mem, faults: faultfs.New(mem)} }

// OnDisk returns the real file system with fault injection. It does not support Crash.
func OnDisk() *FS { return &FS{base: vfs.Default, faults: faultfs.New(vfs.Default)} }

// Handle returns the value for storage.Config.FS.
func (fs *FS) Handle() storage.FS { return disk.New(fs.faults, fs.reached) }

// Crash returns a copy of the file system as a power loss would leave it. The copy has everything that was synced. Each unsynced
// block and directory entry survives with a probability of unsyncedPercent. The copy has no injected faults. The original file
// system keeps working, so that the test can still close the Store.
func (fs *FS) Crash(unsyncedPercent int, seed uint64) *FS {
	return newMemory(fs.mem.CrashClone(vfs.CrashCloneCfg{
		UnsyncedDataPercent: unsyncedPercent,
		RNG:                 rand.New(rand.NewPCG(seed, 1)),
	}))
}

// Kill returns a copy of the file system as a killed process would leave it, with everything that was written.
func (fs *FS) Kill() *FS { return fs.Crash(100, 0) }

// Inject adds a fault and returns a function that removes the fault.
func (fs *FS) Inject(f Fault) (remove func()) { return fs.faults.Inject(f) }

// Clear removes all faults. Operations that already hang stay blocked until Fault.Hang is closed.
func (fs *FS) Clear() { fs.faults.Clear() }

// Hits returns the number of operations that faults have affected.
func (fs *FS) Hits() int { return fs.faults.Hits() }

// SetFree sets the reported and enforced free bytes. -1 removes the limit, and an in-memory file system then reports no
// usage at all.
func (fs *FS) SetFree(bytes int64) { fs.faults.SetFree(bytes) }

// CapFree is like SetFree, except that removing files does not raise the free space above bytes. That simulates another program
// that takes all the space that the store frees.
func (fs *FS) CapFree(bytes int64) { fs.faults.CapFree(bytes) }

// Free returns the number of free bytes, or -1 if there is no limit.
func (fs *FS) Free() int64 { return fs.faults.Free() }

// At calls fn once, at the named crash point, after ignoring the first skip times that the point is reached. It panics if the
// point is not in Points. fn runs on the goroutine that reached the point, with the Store's locks held, so fn may call Crash but
// must not call the Store.
func (fs *FS) At(point string, skip int, fn func()) {
	if !slices.Contains(Points, point) {
		panic(fmt.Sprintf("storagetest: no crash point %q", point))
	}
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.points = append(fs.points, &armed{point: point, skip: skip, fn: fn})
}

func (fs *FS) reached(point string) {
	fs.mu.Lock()
	var fire []func()
	remaining := fs.points[:0]
	for _, a := range fs.points {
		switch {
		case a.point != point:
			remaining = append(remaining, a)
		case a.skip > 0:
			a.skip--
			remaining = append(remaining, a)
		default:
			fire = append(fire, a.fn)
		}
	}
	fs.points = remaining
	fs.mu.Unlock()
	for _, fn := range fire {
		fn()
	}
}

// CrashAt calls Crash at the named crash point, and sends the result on the returned channel. skip is as for At.
func (fs *FS) CrashAt(point string, skip, unsyncedPercent int, seed uint64) <-chan *FS {
	ch := make(chan *FS, 1)
	fs.At(point, skip, func() { ch <- fs.Crash(unsyncedPercent, seed) })
	return ch
}
