package storage

import (
	"encoding/binary"
	"errors"
	"maps"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// The votes file holds each Raft group's hard state: the term, the vote, and the log's generation. The file has two fixed slots,
// and each write overwrites the older slot in place (see slotFormat). A node can therefore still vote when the disk is full and
// other writes are blocked. The file has room for as many groups as the watermark file (watermarks.go), which records how much
// has been synced.
var votesFormat = slotFormat{name: disk.Votes, magic: "PHVOTES1", size: 256 << 10}

func encodeVotes(groups map[uint32]hardState) []byte {
	b := binary.BigEndian.AppendUint32(make([]byte, 0, 1024), uint32(len(groups)))
	for _, g := range slices.Sorted(maps.Keys(groups)) {
		record := groups[g].encode()
		b = binary.BigEndian.AppendUint32(b, g)
		b = binary.BigEndian.AppendUint32(b, uint32(len(record)))
		b = append(b, record...)
	}
	return b
}

func decodeVotes(b []byte) (map[uint32]hardState, error) {
	groups := make(map[uint32]hardState)
	r := reader{b: b}
	for range r.uint32() {
		g := r.uint32()
		record := r.take(int(r.uint32()))
		if r.err != nil {
			break
		}
		h, err := parseHardState(record)
		if err != nil {
			return nil, err
		}
		groups[g] = h
	}
	return groups, r.err
}

// votesFile is the open votes file.
type votesFile struct {
	mu      sync.Mutex // guards the next two fields; never held during I/O
	groups  map[uint32]hardState
	version uint64 // number of changes made to groups

	io            sync.Mutex // guards the fields below; acquired before mu
	slots         *slotFile
	syncedVersion uint64 // the version that the file holds durably
	needsMirror   bool   // The newest content may be in only one slot, so votesFile.mirror must copy it to the other slot.
}

func createVotes(fs vfs.FS, dir string) error {
	return votesFormat.create(fs, dir, 1, encodeVotes(nil))
}

func openVotes(fs vfs.FS, dir string) (*votesFile, error) {
	slots, content, err := votesFormat.open(fs, dir)
	if err != nil {
		return nil, err
	}
	// The previous process may have stopped before it copied the newest content to the second slot.
	v := &votesFile{slots: slots, needsMirror: true}
	if v.groups, err = decodeVotes(content); err != nil {
		return nil, errors.Join(&CorruptError{Path: slots.path, Remedy: remedyNewReplica, Err: err}, slots.close())
	}
	return v, nil
}

// openVotes opens the votes file. If the file is missing or has no intact slot, openVotes creates an empty file. The loss does
// not go unnoticed, because the watermark file also records each group's term.
func (s *Store) openVotes() (err error) {
	s.votes, err = openVotes(s.fs, s.cfg.Dir)
	if damage, ok := errors.AsType[*CorruptError](err); ok {
		s.cfg.Logger.Error("the votes file is lost; replicas that had a term or vote are damaged", "file", damage.Path, errAttr(damage.Err))
		if err := createVotes(s.fs, s.cfg.Dir); err != nil {
			return err
		}
		s.votes, err = openVotes(s.fs, s.cfg.Dir)
	}
	if err != nil {
		return err
	}
	s.votes.slots.written = func() { disk.Point(s.cfg.FS, "vote.written") }
	return nil
}

// store sets a group's hard state, and returns when the change is synced. Concurrent changes share one write, for example when
// several groups lose the same leader.
func (v *votesFile) store(group uint32, h hardState) error {
	v.mu.Lock()
	v.groups[group] = h
	v.version++
	version := v.version
	v.mu.Unlock()

	v.io.Lock()
	defer v.io.Unlock()
	if v.syncedVersion >= version {
		return nil // another group's write included this change
	}
	return v.writeLocked()
}

// mirror copies the newest content to the other slot if necessary, so that damage to one slot loses no vote.
func (v *votesFile) mirror() error {
	v.io.Lock()
	defer v.io.Unlock()
	if !v.needsMirror {
		return nil
	}
	return v.writeLocked()
}

func (v *votesFile) writeLocked() error {
	v.mu.Lock()
	content := encodeVotes(v.groups)
	version := v.version
	v.mu.Unlock()
	if err := v.slots.write(content); err != nil {
		return err
	}
	// New changes are in only one slot after this write. A write without new changes has made both slots equal.
	v.needsMirror = version != v.syncedVersion
	v.syncedVersion = version
	return nil
}

func (v *votesFile) close() error {
	v.io.Lock()
	defer v.io.Unlock()
	return v.slots.close()
}
