package bridge

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/model"
)

const (
	maxHeld   = 1000
	maxListed = 20
	// heldTimeout exceeds the longest pause between two attempts. After it, the address has no messages left.
	heldTimeout = 90 * time.Second
)

// heldSet lists the addresses whose last forwarded message was refused. It serves only the status: the subscription is
// what holds them back. It is safe for concurrent use.
type heldSet struct {
	mu        sync.Mutex
	addresses map[string]heldAddress
}

type heldAddress struct {
	model.HeldAddress
	lastRefusal time.Time
}

func (h *heldSet) add(address, reason string, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	entry, known := h.addresses[address]
	if !known {
		if len(h.addresses) >= maxHeld {
			return
		}
		entry.Address = address
		entry.Since = now.UTC()
	}
	if h.addresses == nil {
		h.addresses = map[string]heldAddress{}
	}
	entry.Reason = shorten(reason)
	entry.lastRefusal = now
	h.addresses[address] = entry
}

func (h *heldSet) remove(address string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.addresses, address)
}

// expire removes the addresses that are no longer tried, and returns how many remain.
func (h *heldSet) expire(now time.Time) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	maps.DeleteFunc(h.addresses, func(_ string, entry heldAddress) bool { return now.Sub(entry.lastRefusal) > heldTimeout })
	return len(h.addresses)
}

func (h *heldSet) list() (first []model.HeldAddress, total int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	names := slices.Sorted(maps.Keys(h.addresses))
	for _, name := range names[:min(len(names), maxListed)] {
		first = append(first, h.addresses[name].HeldAddress)
	}
	return first, len(names)
}
