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

// damageRecord is written to a database's directory when corruption terminates the process. The next Open then fails
// immediately, instead of serving until it reads the same block. The record disappears when the operator moves the
// directory away. It is a line of JSON, and Open fails even if it cannot be decoded.
type damageRecord struct {
	Version int       `json:"version"`
	File    string    `json:"file,omitempty"` // in the same directory; empty if unknown
	Error   string    `json:"error"`
	Found   time.Time `json:"found"`
}

// recordDamage writes a damageRecord. It bypasses the guard, which would wait for disk space.
func (s *Store) recordDamage(c *CorruptError) {
	dir, file := c.Path, ""
	for _, name := range []string{disk.LogDir, disk.StateDir} {
		if parent := s.fs.PathDir(c.Path); parent == s.path(name) {
			dir, file = parent, s.fs.PathBase(c.Path)
		}
	}
	if dir != s.path(disk.LogDir) && dir != s.path(disk.StateDir) {
		return // Open verifies all other files anyway
	}
	text := "unknown"
	if c.Err != nil {
		text = c.Err.Error()
	}
	b, err := json.Marshal(damageRecord{Version: layoutVersion, File: file, Error: text, Found: time.Now().UTC().Truncate(time.Second)})
	if err != nil {
		s.cfg.Logger.Warn("cannot encode the damage record", errAttr(err))
		return
	}
	written := make(chan error, 1)
	go func() { written <- replaceFileOnce(s.fs.FS, dir, disk.Damaged, append(b, '\n')) }()
	select {
	case err = <-written:
	case <-time.After(damageRecordTimeout):
		err = errors.New("timed out")
	}
	if err != nil {
		s.cfg.Logger.Warn("cannot write the damage record; the next start may not detect the damage immediately", "dir", dir, errAttr(err))
	}
}

// checkDamageRecord returns a *CorruptError if an earlier process has found the database damaged.
func (s *Store) checkDamageRecord(dir, remedy string) error {
	path := s.fs.PathJoin(dir, disk.Damaged)
	b, err := readFile(s.fs, path)
	switch {
	case isNotExist(err):
		return nil
	case err != nil:
		return err
	}
	var n damageRecord
	if err := json.Unmarshal(b, &n); err != nil {
		return &CorruptError{Path: dir, Remedy: remedy, Err: fmt.Errorf("damage record %s is unreadable: %w", path, err)}
	}
	damaged := dir
	if n.File != "" {
		damaged = s.fs.PathJoin(dir, n.File)
	}
	return &CorruptError{Path: damaged, Remedy: remedy,
		Err: fmt.Errorf("detected at %s and recorded in %s: %s", n.Found.Format(time.RFC3339), path, n.Error)}
}
