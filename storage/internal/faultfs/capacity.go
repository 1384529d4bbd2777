package faultfs

import "github.com/cockroachdb/pebble/v2/vfs"

// capacity simulates a disk with limited free space. Only the bytes that are written and removed through this file system after
// the limit is set are counted. Hard links are not tracked: creating a link takes no space, but removing any name of a file frees
// the file's whole size.
type capacity struct {
	free  int64 // in bytes; -1 if there is no limit
	total int64
	max   int64 // if positive, removing files does not raise free above max
}

// SetFree sets the number of free bytes. -1 removes the limit.
func (fs *FS) SetFree(bytes int64) { fs.setFree(bytes, 0) }

// CapFree is like SetFree, except that removing files does not raise the free space above bytes.
func (fs *FS) CapFree(bytes int64) { fs.setFree(bytes, bytes) }

func (fs *FS) setFree(bytes, maxBytes int64) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.capacity.free = bytes
	fs.capacity.max = maxBytes
	fs.capacity.total = max(fs.capacity.total, bytes, 1)
}

// Free returns the number of free bytes, or -1 if there is no limit.
func (fs *FS) Free() int64 {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.capacity.free
}

// allocate takes up to n bytes from the free space, and returns the number taken.
func (fs *FS) allocate(n int) int {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if fs.capacity.free < 0 {
		return n
	}
	fits := min(int64(n), fs.capacity.free)
	fs.capacity.free -= fits
	return int(fits)
}

func (fs *FS) release(n int64) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if fs.capacity.free >= 0 {
		fs.capacity.free += n
		if fs.capacity.max > 0 {
			fs.capacity.free = min(fs.capacity.free, fs.capacity.max)
		}
		fs.capacity.total = max(fs.capacity.total, fs.capacity.free)
	}
}

func (fs *FS) sizeOf(name string) int64 {
	info, err := fs.FS.Stat(name)
	if err != nil || info.IsDir() {
		return 0
	}
	return info.Size()
}

// sizeOfTree returns the size of a file, or of all files below a directory.
func (fs *FS) sizeOfTree(name string) int64 {
	size := fs.sizeOf(name)
	children, _ := fs.FS.List(name) // List fails for a regular file, which has no children
	for _, child := range children {
		size += fs.sizeOfTree(fs.PathJoin(name, child))
	}
	return size
}

func (fs *FS) limited() (u vfs.DiskUsage, ok bool) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if fs.capacity.free < 0 {
		return u, false
	}
	return vfs.DiskUsage{
		AvailBytes: uint64(fs.capacity.free),
		TotalBytes: uint64(fs.capacity.total),
		UsedBytes:  uint64(fs.capacity.total - fs.capacity.free),
	}, true
}
