package storage

import (
	"time"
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
func BackgroundError(s *Store, err error) { s.backgroundError(err) }

// HasReferences reports whether the state has any summary.
func HasReferences(st *State) bool { return st.hasReferences() }

// MovedPayloads returns the number of payloads in the state database.
func MovedPayloads(st *State) (n int) {
	lower, upper := stateKey(st.group, statePayload, nil), stateKey(st.group, stateEnd, nil)
	st.scan(st.s.stateDB, lower, upper, func(_, _ []byte) (bool, error) {
		n++
		return true, nil
	})
	return n
}

// Len returns the size of the batch in bytes.
func (b *Batch) Len() int {
	if b.b == nil {
		return 0
	}
	return b.b.Len()
}
