package storage

import (
	"time"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// SetTableBytes makes staged tables small, so that an import has several.
func (s *Store) SetTableBytes(n int64) { s.tableBytes = n }

// UpdateWatermarks makes what is synced now durable as marks, without waiting for the next time.
func UpdateWatermarks(s *Store) error { return s.updateWatermarks() }

// SetReserveBackoff makes it d, from now on, how long the reserve is put off first where free bytes do not tell.
func SetReserveBackoff(s *Store, d time.Duration) {
	s.space.mu.Lock()
	defer s.space.mu.Unlock()
	s.space.initialBackoff, s.space.backoff, s.space.retryAfter = d, 0, time.Time{}
}

// ReserveBackoff is how long the reserve was put off the last time.
func ReserveBackoff(s *Store) time.Duration {
	s.space.mu.Lock()
	defer s.space.mu.Unlock()
	return s.space.backoff
}

// BackgroundError is what the state database tells of.
func BackgroundError(s *Store, err error) { s.backgroundError(disk.StateDir, err) }
