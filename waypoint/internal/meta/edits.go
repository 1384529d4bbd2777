package meta

import "slices"

// An edit replaces the policy or the users by compare-and-set on their version. If the leader changes before responding, the
// caller retries the edit. If the first attempt had succeeded, the retry finds a changed version, which looks like a conflict
// with another operator's edit. To make retries idempotent, each edit has a random ID, and meta stores the IDs of the latest
// edits.

// maxRecentEdits bounds recentEdits. A retry that arrives after this many later edits is treated as a new edit.
const maxRecentEdits = 1024

// recentEdits holds the IDs of the latest successful edits, oldest first. The ID 0 means "no ID", and is never stored.
type recentEdits []uint64

func (r recentEdits) contains(id uint64) bool { return slices.Contains(r, id) }

// recordEdit remembers that an edit has succeeded.
func (a *applyContext) recordEdit(id uint64) {
	if id == 0 {
		return
	}
	a.edits = append(a.edits, id)
	if len(a.edits) > maxRecentEdits {
		a.edits = a.edits[1:]
	}
	a.editsChanged = true
}

// hasAppliedEdit reports whether an edit has succeeded recently.
func (m *Machine) hasAppliedEdit(id uint64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.edits.contains(id)
}
