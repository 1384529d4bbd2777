package raft

import (
	"github.com/posthouse/posthouse/raft/internal/snapshot"
	"github.com/posthouse/posthouse/storage"
)

func (g *Group) snapshotConfig() snapshot.Config {
	return snapshot.Config{
		Disk:        g.cfg.Store,
		Log:         g.log,
		State:       g.state,
		Record:      g.snapshots,
		Streams:     g.streams,
		Logger:      g.logger,
		Counters:    &g.counts.transfers,
		Incoming:    &g.node.incoming,
		Rate:        g.cfg.TransferRate,
		Idle:        g.cfg.TransferIdle,
		DialTimeout: g.cfg.RPCTimeout,
	}
}

// ShortOfLogSpace reports whether the leader should throttle the commands that can wait. The log cannot be truncated during a
// snapshot transfer, so throttling lets the transfer finish before the log runs out of disk space. ShortOfLogSpace does not
// block.
func (g *Group) ShortOfLogSpace() bool { return g.sender.ShortOfLogSpace() }

// snapshotHost implements the callbacks of a group's snapshot.Sender and snapshot.Receiver. A separate type keeps these methods
// out of the API of Group.
type snapshotHost struct{ group *Group }

func (h snapshotHost) Leads() bool          { return h.group.Leadership().Leader }
func (h snapshotHost) UsualLogBytes() int64 { return h.group.logLimits().usualBytes }
func (h snapshotHost) GroupCount() int      { return h.group.node.storedGroups() }

func (h snapshotHost) Members() map[string]snapshot.Progress {
	members := map[string]snapshot.Progress{}
	for _, r := range h.group.Reports() {
		members[r.Replica] = snapshot.Progress{Live: r.Live, LastIndex: r.LastIndex, Applied: r.Applied}
	}
	return members
}

// WithinTrailing reports whether a follower whose log ends at index lags by at most half of the trailing log (the recent entries
// that truncation retains for lagging followers).
func (h snapshotHost) WithinTrailing(index uint64) bool {
	g := h.group
	limits := g.logLimits()
	if index+limits.trailingMin/2 >= g.log.Last() {
		return true
	}
	return g.log.BytesAfter(index) <= limits.trailingBytes/2 && index+g.cfg.TrailingMax/2 >= g.log.Last()
}

func (h snapshotHost) Applied() uint64 {
	applied, _, _ := h.group.fsm.current()
	return applied
}

func (h snapshotHost) AcceptsTerm(term uint64) bool {
	inst := h.group.instance()
	return inst != nil && inst.raft.CurrentTerm() <= term
}

func (h snapshotHost) MarkBehind() { h.group.catchUp.reached.Store(false) }

func (h snapshotHost) AdmitOffer(im *storage.Import, size, others int64) error {
	return h.group.space.admitOffer(im, size, others)
}

func (h snapshotHost) RequestDiscard(size int64) { h.group.space.requestDiscard(size) }
