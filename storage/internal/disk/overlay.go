package disk

import (
	"errors"
	"io"
	"io/fs"
	"maps"
	"path"
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Overlay returns a file system that starts with the contents of dir in base, and keeps all changes in memory. base is never
// modified, but locking an existing file does lock the file in base. dir may be missing.
func Overlay(base FS, dir string) (FS, error) {
	o := &overlay{FS: vfs.NewMem(), base: VFS(base), unchanged: map[string]string{}}
	if _, err := o.base.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return FS{vfs: o}, nil
	}
	return FS{vfs: o}, o.add(path.Clean(dir))
}

// overlay keeps the whole directory tree in an in-memory file system. A file that has not been written is only an empty
// placeholder in memory, and is read from base.
type overlay struct {
	vfs.FS
	base vfs.FS

	mu        sync.Mutex
	unchanged map[string]string // maps each placeholder to the file's path in base
}

// add adds the placeholders for a file or a directory tree.
func (o *overlay) add(name string) error {
	info, err := o.base.Stat(name)
	if err != nil {
		return err
	}
	if !info.IsDir() {
		f, err := o.FS.Create(name, vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}
		o.unchanged[name] = name
		return f.Close()
	}
	if err := o.FS.MkdirAll(name, 0o750); err != nil {
		return err
	}
	children, err := o.base.List(name)
	for _, child := range children {
		// Ignore two kinds of errors:
		//   - The file has vanished, which can happen if another process is using the directory. That conflict is reported later,
		//     when locking the directory fails.
		//   - The child is lost+found, which belongs to fsck and may be unreadable.
		if err := o.add(path.Join(name, child)); err != nil && !errors.Is(err, fs.ErrNotExist) && child != "lost+found" {
			return err
		}
	}
	return err
}

// resolve returns the file system and the path that hold the contents of a file.
func (o *overlay) resolve(name string) (vfs.FS, string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if original, ok := o.unchanged[path.Clean(name)]; ok {
		return o.base, original
	}
	return o.FS, name
}

// forget turns the placeholders at or under name into ordinary in-memory files, which are no longer read from base.
func (o *overlay) forget(name string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	name = path.Clean(name)
	maps.DeleteFunc(o.unchanged, func(file, _ string) bool { return file == name || strings.HasPrefix(file, name+"/") })
}

// load replaces a placeholder with a copy of the file in base. It does nothing for other files.
func (o *overlay) load(name string) error {
	from, original := o.resolve(name)
	if from == o.FS {
		return nil
	}
	return vfs.CopyAcrossFS(from, original, o, name)
}

func (o *overlay) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	from, name := o.resolve(name)
	return from.Open(name, opts...)
}

func (o *overlay) Stat(name string) (vfs.FileInfo, error) {
	from, name := o.resolve(name)
	return from.Stat(name)
}

func (o *overlay) Lock(name string) (io.Closer, error) {
	from, name := o.resolve(name)
	return from.Lock(name)
}

func (o *overlay) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	o.forget(name)
	return o.FS.Create(name, category)
}

func (o *overlay) OpenReadWrite(name string, category vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	if err := o.load(name); err != nil {
		return nil, err
	}
	return o.FS.OpenReadWrite(name, category, opts...)
}

func (o *overlay) ReuseForWrite(oldname, newname string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if err := o.Remove(oldname); err != nil {
		return nil, err
	}
	return o.Create(newname, category)
}

func (o *overlay) Link(oldname, newname string) error {
	if err := o.load(oldname); err != nil {
		return err
	}
	return o.FS.Link(oldname, newname)
}

// Rename renames a file, or a directory that was created in memory. Directories from base are not supported.
func (o *overlay) Rename(oldname, newname string) error {
	if err := o.load(oldname); err != nil {
		return err
	}
	o.forget(newname)
	return o.FS.Rename(oldname, newname)
}

func (o *overlay) Remove(name string) error {
	err := o.FS.Remove(name)
	if err == nil {
		o.forget(name)
	}
	return err
}

func (o *overlay) RemoveAll(name string) error {
	o.forget(name)
	return o.FS.RemoveAll(name)
}
