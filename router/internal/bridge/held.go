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

	// An address that is not tried for a while has no messages left. The more bytes are held, the longer the source waits
	// between two attempts (dispatch/retry_budget.go). It tries some address within maxHeldTimeout.
	minHeldTimeout     = 90 * time.Second
	maxHeldTimeout     = 12 * time.Minute
	heldTimeoutPerByte = time.Millisecond / 2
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
	size        uint64 // of the refused message, in bytes
}

func (h *heldSet) add(address, reason string, size uint64, now time.Time) {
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
	entry.size = size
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
	timeout := minHeldTimeout
	for _, entry := range h.addresses {
		timeout = min(timeout+time.Duration(entry.size)*heldTimeoutPerByte, maxHeldTimeout)
	}
	maps.DeleteFunc(h.addresses, func(_ string, entry heldAddress) bool { return now.Sub(entry.lastRefusal) > timeout })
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
