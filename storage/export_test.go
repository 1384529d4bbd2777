package storage

import (
	"time"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// SetTableBytes sets the size of staged tables, so that a small import has several.
func (s *Store) SetTableBytes(n int64) { s.tableBytes = n }

// UpdateWatermarks updates the watermarks immediately.
func UpdateWatermarks(s *Store) error { return s.updateWatermarks() }

// SetReserveBackoff restarts the reserve file's backoff at d.
func SetReserveBackoff(s *Store, d time.Duration) {
	s.space.mu.Lock()
	defer s.space.mu.Unlock()
	s.space.initialBackoff, s.space.backoff, s.space.retryAfter = d, 0, time.Time{}
}

// ReserveBackoff returns the last delay before recreating the reserve file.
func ReserveBackoff(s *Store) time.Duration {
	s.space.mu.Lock()
	defer s.space.mu.Unlock()
	return s.space.backoff
}

// BackgroundError simulates a background error in the state database.
func BackgroundError(s *Store, err error) { s.backgroundError(disk.StateDir, err) }
