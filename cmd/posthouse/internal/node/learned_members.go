package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint"
)

// learnedMembers persists the member list that a node without replicas receives from the cluster. After a restart, the node
// therefore trusts added members and distrusts removed members, even if the setting cluster.members is out of date.
//
// A removed member may form a cluster of its own, which this node may follow by mistake. The node then caches that cluster's
// users and addresses, which would look newer than the real cluster's. So when the real cluster's member list arrives, the node
// records MustDiscardCache in the file, and reopens (ErrReopen) to discard the cache.
type learnedMembers struct {
	path             string
	guard            *auth.Guard
	log              *slog.Logger
	changed          chan struct{}
	saved            *auth.Members
	mustDiscardCache bool // storedMembers.MustDiscardCache, as last saved
}

// storedMembers is the JSON content of the file at learnedMembers.path.
type storedMembers struct {
	auth.Members
	// MustDiscardCache means that the cached users and addresses may come from the wrong cluster, so the next start must discard
	// them.
	MustDiscardCache bool `json:"misled,omitempty"`
}

// ErrReopen is returned by Run on a node without replicas that has followed a removed member's cluster. The caller must close the
// node and open it again, which discards everything that the node has received from the removed member.
var ErrReopen = errors.New("this node has followed a cluster that a removed member has formed")

// membersRetry is the delay before a failed write of the member list is retried.
const membersRetry = 10 * time.Second

// loadMembers passes the member list that is stored in dir, if any, to guard. If the file has MustDiscardCache set, loadMembers
// also discards the node's cache and clears the flag.
func loadMembers(dir string, guard *auth.Guard, log *slog.Logger) (*learnedMembers, error) {
	l := &learnedMembers{path: filepath.Join(dir, "members"), guard: guard, log: log, changed: make(chan struct{}, 1)}
	switch text, err := os.ReadFile(l.path); {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return nil, err
	default:
		var m storedMembers
		if err := json.Unmarshal(text, &m); err != nil {
			return nil, fmt.Errorf("%s is damaged: %w; set cluster.members to the current members, and delete the file", l.path, err)
		}
		guard.LearnMembers(m.Members)
		if m.MustDiscardCache {
			if err := waypoint.DiscardCache(dir); err != nil {
				return nil, err
			}
			// Saving clears the flag in the file. It also syncs dir, which makes the deletion of the cache durable.
			if err := l.save(); err != nil {
				return nil, err
			}
		}
	}
	l.saved = guard.Members()
	guard.Watch(func() {
		tick.Wake(l.changed)
	})
	return l, nil
}

// run saves each new member list until ctx is done. It returns ErrReopen as soon as the file records that the node must discard
// its cache.
func (l *learnedMembers) run(ctx context.Context) error {
	var retry <-chan time.Time
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-l.changed:
		case <-retry:
		}
		if err := l.save(); err != nil {
			l.log.Error("cannot store the cluster's member list; after a restart this node would trust the previous members",
				"path", l.path, "error", WithRemedy(err))
			retry = time.After(membersRetry)
		} else if l.mustDiscardCache {
			return ErrReopen
		}
	}
	return nil
}

func (l *learnedMembers) save() error {
	m := l.guard.Members()
	if m == l.saved {
		return nil
	}
	// Read MustDiscardCache after the member list. The Guard sets that flag before it changes the list, so this order never saves
	// a new list without the flag that belongs to it.
	mustDiscardCache := l.guard.MustDiscardCache()
	text, err := json.Marshal(storedMembers{*m, mustDiscardCache})
	if err == nil {
		err = replaceFile(l.path, text)
	}
	if err == nil {
		l.saved = m
		l.mustDiscardCache = mustDiscardCache
		l.log.Info("stored the cluster's member list", "members", m.Names, "removed", m.Removed)
	}
	return err
}
