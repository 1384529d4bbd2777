package storage

import (
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// damageRecordTimeout bounds how long termination waits for the damage record, because the disk may be hung.
const damageRecordTimeout = 5 * time.Second

// damageRecord is a file that is written beside a damaged file when corruption terminates the process. The damaged file is a
// table of the state database (Pebble), or a segment of a Raft log. Without the record, the restarted node would serve clients
// until it read the same bytes again.
//
// If the state database is damaged, the record makes Open fail until the operator moves the state directory away. If a segment is
// damaged, the record makes Log.Damage report an error until Log.Reseed discards the log. The record is a line of JSON, and takes
// effect even if it cannot be decoded.
type damageRecord struct {
	Version int       `json:"version"`
	File    string    `json:"file,omitempty"` // the damaged file, in the record's directory; empty if unknown
	Error   string    `json:"error"`
	Found   time.Time `json:"found"`
	// IntactFrom is the log's first index if File is a retired segment, and otherwise 0. A retired segment's entries have all
	// left the log, so damage there affects only message payloads. Open needs this index to skip the segment, because the segment
	// list on disk may not show the retirement yet.
	IntactFrom uint64 `json:"intactFrom,omitempty"`
}

// segmentError returns the error for damage in the segment g.
func (l *Log) segmentError(g segment, cause error) *CorruptError {
	c := &CorruptError{Path: l.segmentPath(g.number), Remedy: remedySegment, Err: cause}
	// Damage in a retired segment affects only payloads, not the log. Look the segment up again, because g is a copy, and the
	// segment may have been retired since the copy was made.
	if now, _ := l.segmentOf(g.first); now.number == g.number && now.retired() {
		c.intactFrom = max(l.First(), now.last+1)
	}
	return c
}

// loadDamageRecord reads the log's damage record. If only payloads are damaged, it sets l.payloadDamage and returns the index
// from which the log is intact. Otherwise the results are the damaged file's path and an error.
func (l *Log) loadDamageRecord() (intactFrom uint64, path string, err error) {
	path, intactFrom, err = l.s.readDamageRecord(l.path(disk.Damaged))
	if intactFrom == 0 {
		// The segment was part of the log, or the record is unreadable. The whole log counts as damaged.
		return 0, path, fmt.Errorf("%w: %w", errInvalidRecord, err)
	}
	l.payloadDamage = &DamagedError{Path: path, Group: l.group, Err: err, PayloadsOnly: true}
	return intactFrom, "", nil
}

// recordDamage writes a damageRecord if the damage is in the state database or in a log. The write bypasses the file system
// wrapper (guard), which would wait for space on a full disk.
func (s *Store) recordDamage(c *CorruptError) {
	dir, file := s.fs.PathDir(c.Path), s.fs.PathBase(c.Path)
	name := disk.Damaged
	switch group, _, ok := parseGroupFile(file); {
	case c.Path == s.path(disk.StateDir):
		// The damaged file is unknown. Write the record inside the state directory, so that the record goes away when the
		// operator moves the directory.
		dir, file = c.Path, ""
	case ok && dir == s.path(disk.LogDir):
		// All groups share the log directory, so name the record after the affected group.
		name = groupFile(group, disk.Damaged)
	case dir != s.path(disk.StateDir):
		return // Any other file needs no record, because Open verifies it at every start.
	}
	text := "unknown"
	if c.Err != nil {
		text = c.Err.Error()
	}
	b, err := json.Marshal(damageRecord{
		Version: layoutVersion, File: file, Error: text, Found: time.Now().UTC().Truncate(time.Second), IntactFrom: c.intactFrom,
	})
	if err != nil {
		s.cfg.Logger.Warn("cannot encode the damage record", errAttr(err))
		return
	}
	written := make(chan error, 1)
	go func() { written <- replaceFileOnce(s.fs.FS, dir, name, append(b, '\n')) }()
	select {
	case err = <-written:
	case <-time.After(damageRecordTimeout):
		err = errors.New("timed out")
	}
	if err != nil {
		s.cfg.Logger.Warn("cannot write the damage record; the next start may not detect the damage immediately", "dir", dir, errAttr(err))
	}
}

// checkDamageRecord returns a *CorruptError if an earlier process has found the state database damaged.
func (s *Store) checkDamageRecord() error {
	path := s.fs.PathJoin(s.path(disk.StateDir), disk.Damaged)
	if found, err := exists(s.fs, path); !found {
		return err
	}
	damaged, _, cause := s.readDamageRecord(path)
	return &CorruptError{Path: damaged, Remedy: remedyState, Err: cause}
}

// readDamageRecord reads the damageRecord at path. It returns the damaged file or directory, damageRecord.IntactFrom, and the
// cause of the damage.
func (s *Store) readDamageRecord(path string) (damaged string, intactFrom uint64, cause error) {
	var r damageRecord
	b, err := readFile(s.fs, path)
	if err == nil {
		err = json.Unmarshal(b, &r)
	}
	if err != nil {
		return s.fs.PathDir(path), 0, fmt.Errorf("damage record %s is unreadable: %w", path, err)
	}
	return s.fs.PathJoin(s.fs.PathDir(path), r.File), r.IntactFrom,
		fmt.Errorf("detected at %s and recorded in %s: %s", r.Found.Format(time.RFC3339), path, r.Error)
}
