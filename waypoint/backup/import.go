package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/storage"
)

// Import reads the rest of the backup into an empty store, and calls progress with the size of each chunk. The imported groups
// have no Raft configuration, so the caller must then recover the store with waypoint.Recover. Import fails with ErrShardExport
// if the stream is a shard export. After any other error, the store may hold a part of the backup.
func (r *Reader) Import(ctx context.Context, store *storage.Store, progress func(bytes int)) error {
	if r.Header.Export != nil {
		return ErrShardExport
	}
	return r.importIf(ctx, store, func(uint32) bool { return true }, progress)
}

// ImportGroups is like Import, but imports the given groups of a shard export. Each group's state is replaced atomically.
func (r *Reader) ImportGroups(ctx context.Context, store *storage.Store, groups []uint32, progress func(bytes int)) error {
	for _, id := range groups {
		if r.Header.Export == nil || !slices.Contains(r.Header.Export.Groups, id) {
			return fmt.Errorf("the file is not a shard export with group %d", id)
		}
	}
	return r.importIf(ctx, store, func(id uint32) bool { return slices.Contains(groups, id) }, progress)
}

func (r *Reader) importIf(ctx context.Context, store *storage.Store, wanted func(group uint32) bool, progress func(bytes int)) error {
	var im *storage.Import // the unfinished import of the current group, or nil
	_, err := r.ReadAll(func(c Chunk) error {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if !wanted(c.Group) {
			return nil
		}
		if im == nil {
			state, err := store.State(c.Group)
			if err != nil {
				return err
			}
			if im, err = state.Import(c.Export); err != nil {
				return err
			}
		}
		last, err := im.Put(c.Data)
		if progress(len(c.Data)); err != nil || !last {
			return err
		}
		if err = im.Finish(ctx, storage.SnapshotRecord{}); err == nil {
			im = nil
		}
		return err
	})
	if im != nil {
		err = errors.Join(err, im.Abort())
	}
	return err
}
