// Package faultfs is a file system with fault injection. It can fail, delay or block operations by file class and kind,
// and can limit the free space.
//
// # Terms
//
//   - class: the purpose of a file in the data directory, such as a log segment or a database table (disk.Class).
//   - fault: a rule that fails, delays or blocks the matching operations ([Fault]). Each affected operation counts as a hit.
//   - crash point: a named step in package storage at which a test can kill the process; see [Controller].
package faultfs

import (
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// Op is a kind of operation.
type Op int

const (
	AnyOp  Op = iota
	Read      // opening a file to read, reading, listing
	Write     // writing to a file
	Sync      // syncing a file or a directory
	Create    // creating, linking, renaming, locking, making a directory
	Remove    // removing
	Usage     // querying free space
	numOps
)

var opNames = [numOps]string{"any", "read", "write", "sync", "create", "remove", "usage"}

func (op Op) String() string { return opNames[op] }

// Fault describes which operations to affect, and how.
type Fault struct {
	Classes []disk.Class // empty matches all classes
	Except  string       // if set, paths that contain this string do not match
	Op      Op
	Skip    int             // number of matching operations to let through first
	Times   int             // number of operations to affect after that; 0 for all
	Err     error           // returned instead of performing the operation
	Delay   time.Duration   // added to the operation
	Hang    <-chan struct{} // if not nil, the operation blocks until Hang is closed
}

func (f *Fault) matches(class disk.Class, op Op) bool {
	return (f.Op == AnyOp || f.Op == op) && (len(f.Classes) == 0 || slices.Contains(f.Classes, class))
}

// FS wraps a file system with faults.
type FS struct {
	vfs.FS

	mu       sync.Mutex
	faults   []*active
	hits     int
	capacity capacity
}

type active struct {
	Fault
	seen, hits int
}

// New wraps fs, initially without faults.
func New(fs vfs.FS) *FS { return &FS{FS: fs, capacity: capacity{free: -1}} }

// Inject adds a fault and returns a function that removes the fault. Operations that already hang stay blocked until the Hang
// channel is closed.
func (fs *FS) Inject(f Fault) (remove func()) {
	a := &active{Fault: f}
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.faults = append(fs.faults, a)
	return func() {
		fs.mu.Lock()
		defer fs.mu.Unlock()
		fs.faults = slices.DeleteFunc(fs.faults, func(other *active) bool { return other == a })
	}
}

// Clear removes all faults, but not the space limit.
func (fs *FS) Clear() {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.faults = nil
}

// Hits returns the number of operations that faults have affected.
func (fs *FS) Hits() int {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.hits
}

// inject applies the faults that match an operation.
func (fs *FS) inject(name string, op Op) error {
	class := disk.ClassOf(name)
	fs.mu.Lock()
	var hit []Fault
	for _, a := range fs.faults {
		isExempt := a.Except != "" && strings.Contains(name, a.Except)
		if isExempt || !a.matches(class, op) {
			continue
		}
		a.seen++
		usedUp := a.Times > 0 && a.hits >= a.Times
		if a.seen <= a.Skip || usedUp {
			continue
		}
		a.hits++
		fs.hits++
		hit = append(hit, a.Fault)
	}
	fs.mu.Unlock()
	// Wait without the lock, so that a hung operation does not block the others.
	for _, f := range hit {
		time.Sleep(f.Delay)
		if f.Hang != nil {
			<-f.Hang
		}
		if f.Err != nil {
			return &os.PathError{Op: op.String(), Path: name, Err: f.Err}
		}
	}
	return nil
}

func (fs *FS) Unwrap() vfs.FS { return fs.FS }

func (fs *FS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if err := fs.inject(name, Create); err != nil {
		return nil, err
	}
	old := fs.sizeOf(name)
	f, err := fs.FS.Create(name, category)
	if err == nil {
		fs.release(old)
	}
	return fs.wrap(name, f), err
}

func (fs *FS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	if err := fs.inject(name, Read); err != nil {
		return nil, err
	}
	f, err := fs.FS.Open(name, opts...)
	return fs.wrap(name, f), err
}

func (fs *FS) OpenReadWrite(name string, category vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := fs.FS.OpenReadWrite(name, category, opts...)
	return fs.wrap(name, f), err
}

func (fs *FS) OpenDir(name string) (vfs.File, error) {
	f, err := fs.FS.OpenDir(name)
	return fs.wrap(name, f), err
}

func (fs *FS) Link(oldname, newname string) error {
	if err := fs.inject(newname, Create); err != nil {
		return err
	}
	return fs.FS.Link(oldname, newname)
}

func (fs *FS) Rename(oldname, newname string) error {
	if err := fs.inject(newname, Create); err != nil {
		return err
	}
	old := fs.sizeOf(newname)
	err := fs.FS.Rename(oldname, newname)
	if err == nil {
		fs.release(old)
	}
	return err
}

func (fs *FS) MkdirAll(dir string, perm os.FileMode) error {
	if err := fs.inject(dir, Create); err != nil {
		return err
	}
	return fs.FS.MkdirAll(dir, perm)
}

func (fs *FS) Remove(name string) error {
	if err := fs.inject(name, Remove); err != nil {
		return err
	}
	old := fs.sizeOf(name)
	err := fs.FS.Remove(name)
	if err == nil {
		fs.release(old)
	}
	return err
}

func (fs *FS) RemoveAll(name string) error {
	if err := fs.inject(name, Remove); err != nil {
		return err
	}
	old := fs.sizeOfTree(name)
	err := fs.FS.RemoveAll(name)
	if err == nil {
		fs.release(old)
	}
	return err
}

func (fs *FS) Lock(name string) (io.Closer, error) {
	if err := fs.inject(name, Create); err != nil {
		return nil, err
	}
	return fs.FS.Lock(name)
}

func (fs *FS) List(dir string) ([]string, error) {
	if err := fs.inject(dir, Read); err != nil {
		return nil, err
	}
	return fs.FS.List(dir)
}

func (fs *FS) GetDiskUsage(path string) (vfs.DiskUsage, error) {
	if err := fs.inject(path, Usage); err != nil {
		return vfs.DiskUsage{}, err
	}
	if u, ok := fs.limited(); ok {
		return u, nil
	}
	return fs.FS.GetDiskUsage(path)
}

func (fs *FS) wrap(name string, f vfs.File) vfs.File {
	if f == nil {
		return nil
	}
	return &file{File: f, fs: fs, name: name}
}

// file is a file opened through an FS.
type file struct {
	vfs.File
	fs   *FS
	name string
	end  int64 // known size of the file, for WriteAt
}

func (f *file) Read(p []byte) (int, error) {
	if err := f.fs.inject(f.name, Read); err != nil {
		return 0, err
	}
	return f.File.Read(p)
}

func (f *file) ReadAt(p []byte, off int64) (int, error) {
	if err := f.fs.inject(f.name, Read); err != nil {
		return 0, err
	}
	return f.File.ReadAt(p, off)
}

// Write writes as much as fits, like a disk that fills up during a write.
func (f *file) Write(p []byte) (int, error) {
	if err := f.fs.inject(f.name, Write); err != nil {
		return 0, err
	}
	fits := f.fs.allocate(len(p))
	n, err := f.File.Write(p[:fits])
	if err == nil && n < len(p) {
		err = &os.PathError{Op: "write", Path: f.name, Err: syscall.ENOSPC}
	}
	return n, err
}

// WriteAt is like Write, but needs free space only to extend the file.
func (f *file) WriteAt(p []byte, off int64) (int, error) {
	if err := f.fs.inject(f.name, Write); err != nil {
		return 0, err
	}
	if f.end == 0 {
		f.end = f.fs.sizeOf(f.name)
	}
	grow := max(off+int64(len(p))-f.end, 0)
	missing := int(grow)
	if grow > 0 {
		missing -= f.fs.allocate(int(grow))
	}
	f.end += grow - int64(missing)
	n, err := f.File.WriteAt(p[:max(len(p)-missing, 0)], off)
	if err == nil && missing > 0 {
		err = &os.PathError{Op: "write", Path: f.name, Err: syscall.ENOSPC}
	}
	return n, err
}

func (f *file) Sync() error {
	if err := f.fs.inject(f.name, Sync); err != nil {
		return err
	}
	return f.File.Sync()
}

func (f *file) SyncData() error {
	if err := f.fs.inject(f.name, Sync); err != nil {
		return err
	}
	return f.File.SyncData()
}
