package forward

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/storage/tick"
)

// noConsumers is the pressure reason of an anycast address without consumers.
const noConsumers = "no-consumers"

// lowShare divides a publisher's credit window at store.PressureLow.
const lowShare = 64

// propPressure is the flow property that tells a publisher the pressure level and its reason, or "ok".
const propPressure amqp.Symbol = "posthouse:pressure"

// memoryMonitor derives the pressure level from the memory that payloads use. At warn, publishers are notified. At low,
// their credit is reduced. At full, publishes that would be stored or wait for admission are rejected. At the budget's
// limit, which is higher still, connections stop reading.
type memoryMonitor struct {
	budget          *endpoint.Budget
	warn, low, full int64
	level           atomic.Uint32
	slots           atomic.Int64 // bytes of the budget that the slots of send queues' buffers use
	changed         func()
}

func newMemoryMonitor(b *endpoint.Budget, changed func()) *memoryMonitor {
	return &memoryMonitor{budget: b, warn: b.Limit() / 8 * 5, low: b.Limit() / 4 * 3, full: b.Limit() / 8 * 7, changed: changed}
}

// isFull reports whether the level is store.PressureFull. It is called for each publish that is stored or must wait.
func (m *memoryMonitor) isFull() bool {
	used := m.budget.Used()
	return used >= m.low && m.update(used) == store.PressureFull
}

// crowded reports whether half of the memory is in use. Idle subscribers then buffer nothing more, so they cannot raise
// the level to the point where publishers are affected.
func (m *memoryMonitor) crowded() bool { return m.budget.Used() >= m.budget.Limit()/2 }

// chargeSlots charges n bytes of buffer slots to the budget. A negative n releases them.
func (m *memoryMonitor) chargeSlots(n int64) {
	m.slots.Add(n)
	if n > 0 {
		m.budget.Charge(n)
	} else {
		m.budget.Release(-n)
	}
}

// slotsExhausted reports whether buffer slots use so much memory that a subscriber may buffer only paced copies.
//
// Subscribers share a payload, but each needs a slot for it, so slots dominate when many subscribers fall behind. They
// may use a quarter of the budget, which does not affect publishers. Idle subscribers stop at an eighth, which leaves
// the rest to active ones.
func (m *memoryMonitor) slotsExhausted(active bool) bool {
	if active {
		return m.slots.Load() >= m.budget.Limit()/4
	}
	return m.slots.Load() >= m.budget.Limit()/8
}

// isLow reports whether the level is at least store.PressureLow.
func (m *memoryMonitor) isLow() bool { return store.PressureLevel(m.level.Load()) >= store.PressureLow }

// update recomputes the level, with a hysteresis of an eighth of the limit.
func (m *memoryMonitor) update(used int64) store.PressureLevel {
	before := store.PressureLevel(m.level.Load())
	warn, low, full := m.warn, m.low, m.full
	if before >= store.PressureWarn {
		warn -= m.budget.Limit() / 8
	}
	if before >= store.PressureLow {
		low -= m.budget.Limit() / 8
	}
	if before == store.PressureFull {
		full -= m.budget.Limit() / 8
	}
	level := store.PressureNone
	switch {
	case used >= full:
		level = store.PressureFull
	case used >= low:
		level = store.PressureLow
	case used >= warn:
		level = store.PressureWarn
	}
	if level != before && m.level.CompareAndSwap(uint32(before), uint32(level)) {
		m.changed()
	}
	return level
}

var errNoMemory = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded, Description: "not stored: the node is out of memory",
	Info: map[amqp.Symbol]any{"reason": "memory", "retry-after-ms": uint32(1000)}}

// memoryPollInterval is how often the memory level is recomputed. The budget has no change notification.
const memoryPollInterval = 100 * time.Millisecond

// watchPressure updates the credit of all publishers whenever memory or store pressure changes, until ctx is done.
func (f *Forwarder) watchPressure(ctx context.Context) {
	t := time.NewTimer(tick.Until(memoryPollInterval))
	defer t.Stop()
	logged := store.PressureNone
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
			f.memory.update(f.Budget.Used())
			t.Reset(tick.Until(memoryPollInterval))
			continue
		case <-f.pressureChanged:
		}
		if level := store.PressureLevel(f.memory.level.Load()); level != logged {
			logged = level
			f.metrics.memory.Set(float64(level))
			f.cfg.Logger.Warn("memory pressure changed", "to", level.String(), "used", f.Budget.Used(), "limit", f.Budget.Limit())
		}
		for _, p := range f.publishers.List() {
			p.UpdateCredit()
		}
	}
}

// currentPressure returns the higher of the memory pressure and the store's pressure for the address. An anonymous link
// is subject only to the former: its messages to an address under pressure are rejected individually.
func (p *Publisher) currentPressure() store.Pressure {
	var pressure store.Pressure
	if p.route != nil && p.route.address.tempOwner == "" {
		pressure = p.fwd.store.Pressure(p.route.address.Name)
	}
	if level := store.PressureLevel(p.fwd.memory.level.Load()); level > pressure.Level {
		return store.Pressure{Level: level, Reason: "memory"}
	}
	return pressure
}

// UpdateCredit resizes the publisher's credit window to match the current pressure.
func (p *Publisher) UpdateCredit() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.updateCreditLocked()
}

func (p *Publisher) updateCreditLocked() {
	whole := uint32(p.fwd.cfg.LinkCredit)
	pressure := p.currentPressure()
	share := whole
	if p.route != nil {
		if a := p.route.address; a.Balancer() != nil && !a.HasConsumers() {
			pressure, p.rejectedOnce = store.Pressure{Level: store.PressureFull, Reason: noConsumers}, true
		}
	}
	p.rejectedOnce = p.rejectedOnce && pressure.Level == store.PressureFull
	switch {
	case pressure.Level == store.PressureLow:
		share = max(whole/lowShare, 1)
	case p.rejectedOnce:
		share = 0
	case pressure.Level == store.PressureFull:
		share = 1 // allow one message, so that its rejection tells the publisher why
	}
	before := whole - p.withheld
	p.withheld = whole - share
	switch {
	case share < before:
		p.link.Withhold(before - share)
	case share > before:
		p.link.Grant(share-before, nil)
	}
	if pressure == p.pressure {
		return
	}
	p.pressure, p.pressureSince = pressure, time.Now()
	if pressure.Level >= store.PressureLow {
		p.fwd.metrics.creditReduced.WithLabelValues(pressure.Reason).Inc()
	}
	p.sendPressureLocked()
}

// sendPressureLocked sends the current pressure to the client in a flow frame.
func (p *Publisher) sendPressureLocked() {
	text := p.pressure.Level.String()
	if p.pressure.Reason != "" {
		text += ": " + p.pressure.Reason
	}
	p.link.SetFlowProperties(map[amqp.Symbol]any{propPressure: text}, nil)
}

// noteRejection records that a message is being rejected. Under full pressure the publisher then gets no more credit.
func (p *Publisher) noteRejection() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.pressure.Level == store.PressureFull && !p.rejectedOnce {
		p.rejectedOnce = true
		p.updateCreditLocked()
	}
}
