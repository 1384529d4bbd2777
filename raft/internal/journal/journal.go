package journal

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/storage"
)

// Group is the ID of the log that holds the node's journal. Groups opened with raft.Node.Group have IDs below FirstReservedGroup.
const (
	Group              = 0xFFFFFFFF
	FirstReservedGroup = 0xFFFFFF00
)

// Record is the node's durable membership state. The journal's last entry holds the current record.
type Record struct {
	Version    int
	Membership membership.Membership
	// Roster is the newest member list that this node knows for its formation (the cluster's current lifetime).
	Roster membership.Roster `json:",omitzero"`
	// Excluded is the reason why this directory may never serve again, or ""; see raft.Node.Excluded.
	Excluded string `json:",omitempty"`
	// Seen holds the latest incarnation (start of the node) that this node has seen for each peer's data directory.
	Seen map[string]membership.Incarnation `json:",omitempty"`
	// Observed holds the terms and commit indexes that each peer directory had reported when contact was lost. Together with
	// Seen, it reveals a peer that returns with an older copy of its data.
	Observed map[string]membership.Observations `json:",omitempty"`
	// Member holds, by group, the latest committed Raft configuration that included this node's replica. Raft does not contact a
	// removed replica, so the node detects a removal by finding a later configuration that lacks the replica.
	Member map[uint32]MemberRecord `json:",omitempty"`
	// Removed holds the groups that have removed this node's replica, each with a message for the operator.
	Removed map[uint32]string `json:",omitempty"`
	// Reseeded holds the applied index of each group at the time its damaged log was discarded. Up to that index the
	// state may be ahead of the log.
	Reseeded map[uint32]uint64 `json:",omitempty"`
	// Recovering is set from the first write of a recovery or a restore until the last write; see raft.Recover.
	Recovering bool `json:",omitempty"`
	// Survivor identifies this directory as it was before the recovery, so that peers can reject a recovery from a removed or
	// replaced member. Survivor is set together with Recovering.
	Survivor membership.Survivor `json:",omitzero"`
	// Inventory saves the terms and indexes that the replicas had before a recovery, because the recovery overwrites them.
	// Inventory is set together with Recovering, and remains until the recovered node first serves. Copies of a Record share the
	// value, so replace the pointer instead of modifying the value.
	Inventory *membership.Inventory `json:",omitempty"`
}

// Version is the only Record.Version that this binary reads and writes.
const Version = 1

// MemberRecord holds a replica's ID, and the index of the latest configuration known to include that replica.
type MemberRecord struct {
	Replica string
	Index   uint64
}

// Journal stores the Record as entries of a reserved log, because the state database does not sync its writes. A Journal is not
// safe for concurrent use.
type Journal struct {
	log     *storage.Log
	rec     Record
	written []byte // the encoded record that Update last wrote
}

// Open reads the record from the log of Group. An empty log gives an empty record. The error is a
// *storage.CorruptError if the log is damaged, and wraps raftstore.ErrInconsistent if the record cannot be decoded.
func Open(log *storage.Log) (*Journal, error) {
	j := &Journal{log: log, rec: Record{Version: Version}}
	if err := log.Damage(); err != nil {
		return nil, damagedJournal(err)
	}
	last := log.Last()
	if last == 0 {
		return j, nil
	}
	e, err := log.Entry(last)
	if err != nil {
		return nil, fmt.Errorf("read journal: %w", err)
	}
	if err := json.Unmarshal(e.Data, &j.rec); err != nil {
		return nil, fmt.Errorf("%w: journal: %w", raftstore.ErrInconsistent, err)
	}
	if j.rec.Version != Version {
		return nil, fmt.Errorf("%w: the journal has version %d, but this binary supports %d", raftstore.ErrInconsistent, j.rec.Version,
			Version)
	}
	return j, nil
}

// damagedJournal adds a remedy to the error of a truncated journal. The whole data directory must be replaced, because peers
// cannot restore the lost record.
func damagedJournal(err error) error {
	var d *storage.DamagedError
	if !errors.As(err, &d) {
		return err
	}
	return &storage.CorruptError{
		Path: d.Path,
		Err:  fmt.Errorf("membership journal: %w", d.Err),
		Remedy: "move the whole data directory away and start again; the node rejoins as a new replica " +
			"and copies the data from its peers (" + storage.RemedySingleNode + ")",
	}
}

// Record returns a copy of the current record, whose maps are not nil.
func (j *Journal) Record() Record { return j.rec.clone() }

// Update calls change with a copy of the record, whose maps are not nil, and syncs the result. The record is unchanged
// if that write fails.
func (j *Journal) Update(change func(r *Record)) error {
	next := j.rec.clone()
	change(&next)
	b, err := json.Marshal(next)
	if err != nil {
		return fmt.Errorf("encode journal: %w", err)
	}
	if bytes.Equal(b, j.written) {
		return nil // Nothing has changed, so skip the sync. This matters on a slow disk, where retries of the same change queue up.
	}
	index := j.log.Last() + 1
	if err := j.log.Append([]storage.Entry{{Index: index, Term: 1, Data: b}}); err != nil {
		return fmt.Errorf("write journal: %w", err)
	}
	j.rec = next
	j.written = b
	if err := j.log.DeleteBefore(index); err != nil {
		return fmt.Errorf("truncate journal: %w", err)
	}
	return nil
}

func (r Record) clone() Record {
	c := r
	c.Membership.Initial = append([]string(nil), r.Membership.Initial...)
	c.Seen = cloneMap(r.Seen)
	c.Member = cloneMap(r.Member)
	c.Removed = cloneMap(r.Removed)
	c.Reseeded = cloneMap(r.Reseeded)
	c.Observed = cloneMap(r.Observed) // the values are immutable
	return c
}

// cloneMap is maps.Clone, except that the result is never nil.
func cloneMap[M ~map[K]V, K comparable, V any](m M) M {
	c := make(M, len(m))
	maps.Copy(c, m)
	return c
}
