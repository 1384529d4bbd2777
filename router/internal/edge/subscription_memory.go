package edge

import (
	"sync/atomic"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
)

// An edge router relays messages to its clients from an interior router, over one connection (the uplink). The edge must bound
// the memory that those messages use while they wait for a slow client. Pausing the whole uplink would stop all users, and the
// client's credit is no bound, because it counts messages and not bytes. So while too many bytes wait for a client, the edge
// pauses that subscription's link to the interior router by withdrawing its credit. Further messages then wait at the interior
// router, and count against the same user's memory there.
//
// For example, with 384 MiB of message memory, a link pauses when 4 MiB (maxUnwritten) wait for the client. Once 12 MiB (1/32 of
// the memory) wait on all links of a user together, each of that user's links pauses as soon as a single message waits on that
// link.

const (
	// maxUnwritten is how many bytes may wait for the client of one link.
	maxUnwritten = 4 << 20
	// transitHeadroom is the percentage of the memory that is reserved for the messages that are in flight when the credit is
	// withdrawn.
	transitHeadroom = 20
)

// unwritten counts the bytes of the messages that a subscription's client has not read yet.
type unwritten struct {
	budget *endpoint.Budget // of the client's user
	ofUser *atomic.Int64    // the sum of unwritten.bytes over all of the user's links
	bytes  atomic.Int64
	paused atomic.Bool // the credit is withdrawn; written under subscription.mu
}

func (w *unwritten) init(u *Uplink, memory store.Memory) {
	w.budget = u.fwd.Budget
	if memory != nil {
		w.budget = w.budget.For(memory.User())
	}
	w.ofUser = u.unwritten.Get(w.budget, func() *atomic.Int64 { return new(atomic.Int64) })
}

// add counts n bytes, which may be negative, and returns the link's total.
func (w *unwritten) add(n int) int64 {
	w.ofUser.Add(int64(n))
	return w.bytes.Add(int64(n))
}

// userHasLargeBacklog reports whether the messages that wait for the user's receivers take at least 1/32 of the message memory.
// Memory held by the user's publishes must not count. Those publishes may be waiting for these same receivers, so pausing the
// receivers would deadlock.
func (w *unwritten) userHasLargeBacklog() bool { return w.ofUser.Load() >= w.budget.Limit()/32 }

func (w *unwritten) userIsLowOnMemory() bool {
	return w.userHasLargeBacklog() && !w.budget.HasRoom(transitHeadroom)
}

func (w *unwritten) mustPause() bool {
	bytes := w.bytes.Load()
	// A link pauses in any of these cases:
	//   - The link holds maxUnwritten bytes.
	//   - The user has a large backlog, and this link holds any message. The user's links that keep up still receive.
	//   - The user has a large backlog, and memory is low. All of the user's links then pause.
	return bytes >= maxUnwritten || (bytes > 0 && w.userHasLargeBacklog()) || w.userIsLowOnMemory()
}

// heldMessage is the store.Delivery.Buffer of a message from the interior router.
type heldMessage struct {
	sub     *subscription
	message atomic.Pointer[endpoint.Message] // nil once released
}

// hold charges a message to the client until the returned heldMessage is released. The caller must hold no lock.
func (sub *subscription) hold(m *endpoint.Message) *heldMessage {
	held := &heldMessage{sub: sub}
	held.message.Store(m.Retain())
	w := &sub.unwritten
	w.budget.Hold(m)
	w.add(len(m.Bytes()))
	if !w.paused.Load() && w.userIsLowOnMemory() {
		// Pause the user's other links now, before more messages arrive on them.
		_, all, _ := sub.uplink.snapshot()
		for _, other := range all {
			other.updatePause()
		}
	}
	sub.updatePause()
	return held
}

// Release frees the message and removes the charge. Release may be called with a connection's lock held.
func (h *heldMessage) Release() {
	m := h.message.Swap(nil)
	if m == nil {
		return
	}
	w := &h.sub.unwritten
	left := w.add(-len(m.Bytes()))
	w.budget.Unhold(m)
	m.Release()
	if left == 0 && w.paused.Load() {
		// updatePause sets the link's credit, which must not happen under a connection's lock.
		go h.sub.updatePause()
	}
}

func (sub *subscription) updatePause() {
	w := &sub.unwritten
	if w.mustPause() == w.paused.Load() {
		return
	}
	sub.mu.Lock()
	defer sub.mu.Unlock()
	// Check again, because the check above ran without the lock.
	w.paused.Store(w.mustPause())
	sub.creditLocked()
}
