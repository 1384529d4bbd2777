package waypoint

import (
	"context"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/internal/issuers"
	"github.com/posthouse/posthouse/waypoint/internal/operations"
)

func (w *Waypoint) newKeyFetcher() (*issuers.Fetcher, error) {
	keys := issuers.NewFetcher(issuers.Config{
		Guard:  w.cfg.Guard,
		Fetch:  issuers.Client{ServiceAccountDir: w.cfg.ServiceAccountDir}.Fetch,
		Commit: operations.KeyStore{Leaders: w.hub, Guard: w.cfg.Guard}.Commit,
		Logger: w.cfg.Logger.With("part", "issuers"),
	})
	if w.cfg.Registerer == nil {
		return keys, nil
	}
	return keys, w.cfg.Registerer.Register(keys)
}

// fetchKeysWhileLeading enables the fetcher of the token issuers' keys whenever this node leads the group. It returns when ctx is
// done.
func fetchKeysWhileLeading(ctx context.Context, keys *issuers.Fetcher, group *raft.Group) {
	unwatch := group.Watch(func(l raft.Leadership) { keys.Lead(l.Leader) })
	<-ctx.Done()
	unwatch()
	keys.Lead(false)
}
