package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/backup"
)

// Export verifies the data directory, and writes the undamaged Raft groups to a shard export: a file that a Recovery on another
// member can import. It changes nothing in the directory. version is recorded in the export's header.
//
// create must open the output file, and pass the file to write. If the process was started as root, it has already switched to
// the user who owns the data directory when create runs (see OpenStore).
func (r Recovery) Export(ctx context.Context, version string, create func(write func(io.Writer) error) error) (h backup.Header, err error) {
	store, err := r.openReadOnly(ctx)
	if err != nil {
		return h, err
	}
	defer func() { err = errors.Join(err, store.Close()) }()
	err = create(func(out io.Writer) (err error) {
		if err := r.verify(ctx, store); err != nil {
			return err
		}
		if h, err = waypoint.PrepareExport(ctx, r.config(store)); err != nil {
			return r.explain(err)
		}
		h.Version = version
		return r.writeGroups(ctx, out, store, h)
	})
	return h, err
}

func (r Recovery) writeGroups(ctx context.Context, out io.Writer, store *storage.Store, h backup.Header) error {
	var total int64
	for _, id := range h.Export.Groups {
		if state, err := store.State(id); err == nil {
			size, _, _ := state.DiskUsage() // errors are ignored, because the size is only for the progress report
			total += size
		}
	}
	w, err := backup.NewWriter(out, h)
	if err != nil {
		return err
	}
	exported := r.counter("exporting", total)
	for _, id := range h.Export.Groups {
		if err := w.State(ctx, store, id, exported); err != nil {
			return fmt.Errorf("export group %d: %w", id, err)
		}
	}
	return w.Finish()
}

// ShardFile is an open file that Recovery.Export has written.
type ShardFile struct {
	file   *os.File
	size   int64
	header backup.Header
	sizes  map[uint32]int64 // the uncompressed size of each group; set by verify
}

// OpenShardFile opens a shard export and checks the header. The caller must close the ShardFile.
func OpenShardFile(path string) (*ShardFile, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() {
		return nil, fmt.Errorf("%s is not a regular file; an export is read twice, so copy it to one", path)
	}
	f := &ShardFile{size: info.Size()}
	if f.file, err = os.Open(path); err != nil {
		return nil, err
	}
	if err := f.readHeader(); err != nil {
		return nil, errors.Join(fmt.Errorf("%s: %w", path, err), f.Close())
	}
	return f, nil
}

// Close closes the file.
func (f *ShardFile) Close() error { return f.file.Close() }

func (f *ShardFile) contents() *io.SectionReader { return io.NewSectionReader(f.file, 0, f.size) }

func (f *ShardFile) readHeader() error {
	r, err := backup.NewReader(f.contents())
	if errors.Is(err, backup.ErrNotBackup) {
		return errors.New("not a file of `posthouse cluster export-shards`; if it is encrypted or compressed, undo that first")
	} else if err != nil {
		return err
	}
	f.header = r.Header
	if f.header.Export == nil {
		return errors.New("this is a backup, for `posthouse backup restore`; a recovery needs a file of `posthouse cluster export-shards`")
	}
	return f.header.CheckFeatureLevel()
}

// verify reads and checks the whole file, so that the recovery does not discard a local copy of a group in favor of a copy that
// cannot be imported.
func (f *ShardFile) verify(ctx context.Context, progress func(step string, done, total int64)) error {
	f.sizes = map[uint32]int64{}
	in := f.contents()
	r, err := backup.NewReader(in)
	if err == nil {
		_, err = r.ReadAll(func(c backup.Chunk) error {
			f.sizes[c.Group] += int64(len(c.Data))
			offset, _ := in.Seek(0, io.SeekCurrent) // cannot fail
			progress("verifying "+f.file.Name(), offset, f.size)
			return context.Cause(ctx)
		})
	}
	if err != nil && ctx.Err() == nil {
		return fmt.Errorf("%s: %w; copy or export it again", f.file.Name(), err)
	}
	return err
}

func (f *ShardFile) importInto(store *storage.Store, progress func(bytes int)) raft.Import {
	return raft.Import{Inventory: f.header.Export.Inventory, Load: func(ctx context.Context, groups []uint32) error {
		r, err := backup.NewReader(f.contents())
		if err != nil {
			return err
		}
		if !r.Header.Created.Equal(f.header.Created) {
			return fmt.Errorf("%s has been overwritten since it was checked", f.file.Name())
		}
		return r.ImportGroups(ctx, store, groups, progress)
	}}
}
