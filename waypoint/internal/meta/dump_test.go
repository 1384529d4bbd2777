package meta

import (
	"bufio"
	"fmt"
	"io"
	"maps"
	"slices"
)

// dump writes the whole state as text, in a deterministic order. Within one process, two replicas are equal if and only
// if their dumps are.
func (m *Machine) dump(w io.Writer) error {
	m.mu.RLock()
	defer m.mu.RUnlock()
	b := bufio.NewWriter(w)
	fmt.Fprintf(b, "header %+v\n", m.header)
	fmt.Fprintf(b, "policy %s\n", m.encodedPolicy)
	fmt.Fprintf(b, "edits %v\n", m.edits)
	fmt.Fprintf(b, "slots %v\n", m.slots)
	for _, id := range slices.Sorted(maps.Keys(m.subs)) {
		fmt.Fprintf(b, "subscription %+v\n", *m.subs[id])
	}
	for _, address := range slices.Sorted(maps.Keys(m.interests)) {
		fmt.Fprintf(b, "interest %q %v\n", address, m.interests[address])
	}
	for _, address := range slices.Sorted(maps.Keys(m.tombstones)) {
		fmt.Fprintf(b, "tombstone %q %v\n", address, m.tombstones[address])
	}
	for _, router := range slices.SortedFunc(maps.Keys(m.routers), compareRouters) {
		fmt.Fprintf(b, "router %+v\n", m.routers[router])
	}
	return b.Flush()
}

// Subscription returns a copy of the subscription with the given ID.
func (m *Machine) Subscription(id uint64) (Subscription, bool) {
	if s := m.sub(id); s != nil {
		return *s, true
	}
	return Subscription{}, false
}

// checkInvariants verifies what must hold after every entry.
func (m *Machine) checkInvariants() error {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.checkInvariantsLocked()
}
