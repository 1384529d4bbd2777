package backup

import (
	"context"
	"errors"

	"github.com/posthouse/posthouse/storage"
)

// Import reads the rest of the backup into the states of an empty store, and calls progress with the size of each chunk.
// The states have no Raft configuration, so the caller must recover the store afterwards. After an error the store holds
// a part of the backup.
func (r *Reader) Import(ctx context.Context, store *storage.Store, progress func(bytes int)) error {
	var im *storage.Import // of the current group
	_, err := r.ReadAll(func(c Chunk) error {
		if ctx.Err() != nil {
			return context.Cause(ctx)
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
