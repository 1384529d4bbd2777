package dispatch

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// The model test runs seeded histories of all events, with late reads, late commits and failovers. The world checks each
// delivery for safety. Whenever the cursor has nothing more to ask for, a naive model that walks the whole backlog must find
// no consumer that could take a message (G14).

const modelMaxDelay = 800 // the longest redelivery delay, in milliseconds

func TestG14RandomHistoriesKeepTheInvariantsAndDrain(t *testing.T) {
	for seed := range uint64(testenv.Size(300, 20_000)) {
		h := newHistory(t, seed)
		for range 400 {
			h.randomEvent()
		}
		h.drain()
	}
}

// history is one run.
type history struct {
	*world
	random *rand.Rand
	groups []string
	colors []string
	joined int

	priorities []uint8
	failovers  int
}

// seeded adds the seed to a failure.
type seeded struct {
	testing.TB
	seed uint64
}

func (s seeded) Fatalf(format string, args ...any) {
	s.Helper()
	s.TB.Fatalf("history %d: %s", s.seed, fmt.Sprintf(format, args...))
}

func pick[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

func newHistory(t *testing.T, seed uint64) *history {
	random := testenv.Rand(seed)
	limits := model.Limits{
		MaxInFlight: pick[uint64](random, 1, 3, 1000), MaxDeliveries: pick[uint64](random, 0, 0, 4), AckTimeoutMS: 100,
		RedeliveryDelayMS: pick[uint64](random, 0, 10, 300), MaxRedeliveryDelayMS: modelMaxDelay,
	}
	limits.PriorityDelivery = pick(random, model.Off, model.On)
	exclusive := random.IntN(5) == 0
	if !exclusive {
		limits.MaxActiveConsumers = pick[uint64](random, 0, 0, 0, 1, 2)
	}
	h := &history{world: newWorld(seeded{t, seed}, exclusive, limits), random: random}
	h.groups = pick(random, []string{""}, []string{"a", "b"}, []string{"", "", "a", "b", "c", "d", "e"})
	h.colors = pick(random, []string{""}, []string{"", "red", "blue"})
	h.priorities = pick(random, []uint8{4, 4, 4, 9}, []uint8{0, 0, 4}, []uint8{0, 1, 3, 4, 5, 8, 9})
	h.onDisk = random.IntN(2) == 0
	return h
}

func (h *history) oneIn(n int) bool { return h.random.IntN(n) == 0 }

func (h *history) sometimes(n int, value int64) int64 {
	if h.oneIn(n) {
		return value
	}
	return 0
}

func (h *history) randomEvent() {
	h.cursor.Set(h.Conditions)
	switch n := h.random.IntN(100); {
	case n < 18:
		m := h.publish(pick(h.random, h.groups...), pick(h.random, h.colors...), h.sometimes(8, 700), h.sometimes(12, 2000))
		if m.Group == 0 {
			m.Priority = shard.PriorityOf(pick(h.random, h.priorities...))
		}
	case n < 45:
		h.randomOutcome()
	case n < 60:
		h.randomClientEvent()
	case n < 65:
		h.Now += pick[int64](h.random, 5, 100, 1000, 6000)
	case n < 70:
		h.randomLeaderEvent()
	case n < 73:
		h.commit()
	case n < 76:
		h.read()
	case n < 88:
		for i := h.random.IntN(10); i >= 0 && h.checkedStep(); i-- {
		}
	default:
		h.stepUntilIdle(h.checkedStep)
		h.checkProgress()
	}
}

func (h *history) randomOutcome() {
	held := h.where(func(m *stored) bool { return m.holder != nil && m.holder.consumer != nil && m.outcome == nil })
	if len(held) == 0 {
		return
	}
	m := pick(h.random, held...)
	if h.oneIn(15) {
		m.locked = true
	}
	name := pick(h.random, "accept", "accept", "accept", "fail", "fail", "release", "postpone", "refuse", "reject")
	if m.locked {
		name = "release" // its link returns it while the transaction is undecided
	}
	h.settle(m, scriptOutcomes[name])
}

func (h *history) randomClientEvent() {
	mostClients := 4
	if h.exclusive {
		mostClients = 1
	}
	if len(h.clients) == 0 || (len(h.clients) < mostClients && h.oneIn(4)) {
		h.joined++
		h.join(fmt.Sprint("client", h.joined), pick(h.random, h.colors...), h.random.Uint64N(5))
		return
	}
	switch c := pick(h.random, h.clients...); {
	case h.oneIn(10):
		h.leave(c)
	case c.consumer == nil:
		h.attach(c)
	case h.limits.MaxDeliveries > 0 && h.oneIn(3):
		h.crash(c)
		h.join(c.name, c.selects, c.credit)
	case h.oneIn(12) && !h.exclusive:
		h.cursor.Demote(c.consumer)
	case c.noWindow:
		c.noWindow = false
		h.cursor.Unstall(c.consumer)
	case h.oneIn(12):
		c.noWindow = true
	default:
		h.setCredit(c, pick[uint64](h.random, 0, 1, 2, 100), h.oneIn(5))
	}
	if !slices.ContainsFunc(h.clients, func(c *client) bool { return c.consumer == nil }) {
		h.cursor.Reconciled()
	}
}

func (h *history) randomLeaderEvent() {
	switch h.random.IntN(12) {
	case 0:
		h.failovers++
		h.failover()
	case 1:
		if backlog := h.where(func(*stored) bool { return true }); len(backlog) > 0 {
			from := pick(h.random, backlog...).Seq
			h.drop(from, min(from+h.random.Uint64N(4), uint64(len(h.messages))))
		}
	case 2:
		h.MayGrow = h.oneIn(2)
		h.MayOvertake = h.MayGrow && !h.oneIn(4)
	case 3:
		h.Paused = h.oneIn(4)
	case 4:
		if !h.exclusive && h.cursor.reconciled {
			h.limits.MaxActiveConsumers = h.random.Uint64N(3)
			h.cursor.SetLimits(h.limits)
		}
	case 5:
		h.pendingJump = pick[int64](h.random, 0, 1500, 5000)
		h.cursor.Rescan()
		clear(h.loaded)
	case 6:
		h.cursor.Shed(h.random.Int64N(5*entryBytes), 5)
	case 7:
		h.limits.PriorityDelivery = pick(h.random, model.Off, model.On)
		h.cursor.SetLimits(h.limits)
	default:
		for _, m := range h.where(func(m *stored) bool { return m.locked }) {
			if h.oneIn(2) {
				h.unlock(m)
			} else {
				h.drop(m.Seq, m.Seq)
			}
		}
	}
}

// where returns the unsettled messages that match.
func (h *history) where(match func(*stored) bool) (found []*stored) {
	for _, m := range h.messages {
		if !m.Settled && match(m) {
			found = append(found, m)
		}
	}
	return found
}

func (h *history) isOrdered() bool { return h.exclusive || h.limits.MaxActiveConsumers == 1 }

// groupOf returns the other unsettled messages of the group of m.
func (h *history) groupOf(m *stored) []*stored {
	return h.where(func(other *stored) bool {
		return other != m && (h.isOrdered() || (m.Group != 0 && other.Group == m.Group))
	})
}

func (h *history) isWanted(m *stored, by func(*client) bool) bool {
	return slices.ContainsFunc(h.clients, func(c *client) bool { return c.consumer != nil && by(c) && c.wants(m) })
}

func isActive(c *client) bool { return !c.consumer.Standby() }

// checkedStep is step with the checks of order and memory.
func (h *history) checkedStep() bool {
	wasWaiting := h.where(func(m *stored) bool { return m.holder == nil })
	entries := h.cursor.Len()
	more := h.step()
	if !h.MayGrow && h.cursor.Len() > entries && h.cursor.table.scanned() > 1 {
		h.t.Fatalf("the cursor has grown to %d entries without memory", h.cursor.Len())
	}
	for _, m := range wasWaiting {
		if m.holder != nil {
			h.checkOrder(m)
			h.checkPriority(m)
		}
	}
	return more
}

// checkOrder checks a message that has just been sent (G3).
func (h *history) checkOrder(m *stored) {
	for _, other := range h.groupOf(m) {
		isComingBack := other.outcome != nil && other.outcome.Result == Returned
		isWaiting := other.holder == nil && !other.withheld && other.Due <= h.Applied && !h.isInDoubt(other) && h.isWanted(other, isActive)
		switch {
		case other.holder != nil && other.holder != m.holder:
			h.t.Fatalf("%s got message %d while %s has %d of the same group", m.holder.name, m.Seq, other.holder.name, other.Seq)
		case other.Seq < m.Seq && (isWaiting || isComingBack):
			h.t.Fatalf("message %d has overtaken %+v", m.Seq, other)
		}
	}
}

// checkPriority checks that the consumer of a message that has just been sent could not have had a more urgent one, or an
// earlier one of the same priority. Retries take turns with the other messages, and a message in a group overtakes none.
func (h *history) checkPriority(m *stored) {
	isPrioritized := h.limits.PriorityDelivery == model.On && !h.isOrdered()
	if !isPrioritized || !h.MayOvertake || m.returns > 0 {
		return
	}
	for _, other := range h.where(func(other *stored) bool { return other.Group == 0 && other.returns == 0 }) {
		mayBeHeld := !h.cursor.reconciled && h.History(&other.Message).MaybeSeen
		isAvailable := !mayBeHeld && other.Due <= h.Applied && other.expiresAt == 0 && h.surelyMayTake(m.holder, other)
		isEarlier := other.Priority == m.Priority && other.Seq < m.Seq && m.Group == 0 && h.failovers == 0 && !h.cursor.Find(m.Seq).Redelivered
		if isAvailable && (other.Priority > m.Priority || isEarlier) {
			h.t.Fatalf("%s got %+v before %+v", m.holder.name, m, other)
		}
	}
}

// checkProgress checks a cursor that has nothing more to ask for.
func (h *history) checkProgress() {
	if h.cursor.Len() > len(h.where(func(*stored) bool { return true })) {
		h.t.Fatalf("the cursor has %d entries, which is more than the backlog", h.cursor.Len())
	}
	for _, c := range h.clients {
		if c.consumer == nil || c.noWindow {
			continue
		}
		if c.draining && c.consumer.expectedAt <= h.Now {
			h.t.Fatalf("the drain of %s has not ended", c.name)
		}
		canTake := c.credit > 0 && uint64(c.held) < h.window(c) && isActive(c)
		if !canTake || h.Paused || !h.cursor.reconciled {
			continue
		}
		for _, m := range h.where(func(m *stored) bool { return h.surelyMayTake(c, m) }) {
			if h.MayGrow || m.Seq <= h.cursor.Scanned().Seq {
				h.t.Fatalf("%s has credit and room, but does not get %+v\nentry: %+v\nconsumer: %+v\nstep: %+v",
					c.name, m, h.cursor.Find(m.Seq), c.consumer, h.cursor.Step())
			}
		}
	}
}

// window returns how many deliveries a client may have now. An isolation must have a cause, and a timer for its end.
func (h *history) window(c *client) uint64 {
	t := c.consumer.isolation
	if !t.isOn() || h.Paused {
		return h.limits.MaxInFlight
	}
	hasCause := slices.ContainsFunc(h.messages, func(m *stored) bool { return m.crashes >= suspectLosses })
	if wakeAt := h.cursor.Step().WakeAt; !hasCause || wakeAt <= h.Now || wakeAt > t.began+t.length {
		h.t.Fatalf("at %d, %s is in the isolation %+v, and the cursor wakes at %d", h.Now, c.name, t, wakeAt)
	}
	return 1
}

// mayBackOff reports whether a redelivery delay may be running. The model does not know their exact lengths.
func (h *history) mayBackOff(m *stored) bool {
	return m.returns > 0 && h.Now < m.returnedAt+modelMaxDelay
}

// surelyMayTake is the naive form of mayTake.
func (h *history) surelyMayTake(c *client, m *stored) bool {
	isDue := m.Due <= h.Now && !h.mayBackOff(m) && !h.isInDoubt(m)
	if m.holder != nil || m.locked || !isDue || !c.wants(m) {
		return false
	}
	if m.Group == 0 && !h.isOrdered() {
		return true
	}
	for _, other := range h.groupOf(m) {
		mayBeBlocker := other.holder != nil && other.returns >= blockerStrikes && h.cursor.Find(other.Seq).group.holdUntil > h.Now
		isEarlier := other.Seq < m.Seq && other.holder == nil && other.Due <= h.Now
		switch {
		case other.holder != nil && other.holder != c, other.locked, mayBeBlocker:
			return false
		case isEarlier && (h.isWanted(other, isActive) || h.mayBackOff(other)):
			return false
		}
	}
	hasBetterRight := func(other *client) bool {
		if c.consumer.isDemoted() {
			return other.consumer.mayOwn()
		}
		return other != c && other.consumer == h.cursor.ownerOf(&Entry{Message: m.Message}) && isActive(other)
	}
	return !h.isWanted(m, hasBetterRight)
}

// drain replaces the clients by a healthy one, which must finish the backlog, if need be without memory.
func (h *history) drain() {
	for len(h.clients) > 0 {
		h.leave(h.clients[0])
	}
	for _, m := range h.where(func(m *stored) bool { return m.locked }) {
		h.unlock(m)
	}
	h.Paused = false
	h.cursor.Reconciled()
	h.join("last", "", 1<<30)
	for range len(h.messages) + 3 {
		h.Now += blockerHold
		h.stepUntilIdle(h.checkedStep)
		for _, m := range h.where(func(m *stored) bool { return m.holder != nil }) {
			h.settle(m, Outcome{Result: Accepted})
		}
	}
	c := h.cursor
	if left := h.where(func(*stored) bool { return true }); len(left) > 0 {
		h.t.Fatalf("%d messages are left, the first is %+v", len(left), left[0])
	}
	remembersFailures := c.outcomes.awaited != 0 || len(c.groups.failing) != 0 || c.repeatedlyFailed != 0
	if c.Bytes() != 0 || c.Waiting() != 0 || c.Unacked() != 0 || remembersFailures {
		h.t.Fatalf("the backlog is empty, but the cursor is not: %+v", c)
	}
}
