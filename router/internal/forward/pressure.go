package forward

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// noConsumers is why publishers have no credit to an address of which one gets each message, while nobody is there.
const noConsumers = "no-consumers"

// lowShare is the part of a publisher's window that it has at PressureLow.
const lowShare = 64

// propPressure tells a publisher, in the properties of a flow, why it is warned or has less credit; "ok" when that is over.
const propPressure amqp.Symbol = "posthouse:pressure"

// memoryMonitor watches the payloads in this node's memory: from warn on all publishers are told, from low on they have less
// credit, from full on what would have to be kept, or to wait, is refused, and at the budget's limit, which lies above, the readers wait.
type memoryMonitor struct {
	budget          *endpoint.Budget
	warn, low, full int64
	level           atomic.Uint32
	changed         func()
}

func newMemoryMarks(b *endpoint.Budget, changed func()) *memoryMonitor {
	return &memoryMonitor{budget: b, warn: b.Limit() / 8 * 5, low: b.Limit() / 4 * 3, full: b.Limit() / 8 * 7, changed: changed}
}

// isFull is asked for each publish that is captured or withheld.
func (m *memoryMonitor) isFull() bool {
	used := m.budget.Used()
	return used >= m.low && m.update(used) == store.PressureFull
}

// crowded reports whether half of the memory is in use. Idle subscribers then buffer nothing more, so they cannot raise
// the level to the point where publishers are affected.
func (m *memoryMonitor) crowded() bool { return m.budget.Used() >= m.budget.Limit()/2 }

// isLow tells whether publishers have less credit for it.
func (m *memoryMonitor) isLow() bool { return store.PressureLevel(m.level.Load()) >= store.PressureLow }

// update finds the level. The way back is an eighth of the limit longer than the way there.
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

var errNoMemory = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded, Description: "not kept: this node's memory is used up",
	Info: map[amqp.Symbol]any{"reason": "memory", "retry-after-ms": uint32(1000)}}

// publishers are all links of clients that publish.
type publishers struct {
	mu   sync.Mutex
	all  map[*Publisher]struct{}
	wake chan struct{}
}

func (h *publishers) add(p *Publisher) {
	h.mu.Lock()
	h.all[p] = struct{}{}
	h.mu.Unlock()
}

func (h *publishers) list() []*Publisher {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Collect(maps.Keys(h.all))
}

func (h *publishers) remove(p *Publisher) {
	h.mu.Lock()
	delete(h.all, p)
	h.mu.Unlock()
}

// notify makes watchPressure look again. It never blocks.
func (h *publishers) notify() {
	select {
	case h.wake <- struct{}{}:
	default:
	}
}

// memoryPollInterval is how often the memory in use is looked at: it rises and falls where nobody could tell.
const memoryPollInterval = 100 * time.Millisecond

// watchPressure gives publishers the credit that there is room for.
func (f *Forwarder) watchPressure(ctx context.Context) {
	t := time.NewTicker(memoryPollInterval)
	defer t.Stop()
	told := store.PressureNone
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
			f.memory.update(f.Budget.Used())
			continue
		case <-f.publishers.wake:
		}
		if level := store.PressureLevel(f.memory.level.Load()); level != told {
			told = level
			f.metrics.memory.Set(float64(level))
			f.cfg.Logger.Warn("memory level changes", "to", level.String(), "used", f.Budget.Used(), "limit", f.Budget.Limit())
		}
		for _, p := range f.publishers.list() {
			p.UpdateCredit()
		}
	}
}

// currentPressure is the worst that the publisher has to heed. A relay's is the node's alone: what one address can't take is refused.
func (p *Publisher) currentPressure() store.Pressure {
	var now store.Pressure
	if p.route != nil && p.route.address.tempOwner == "" {
		now = p.fwd.store.Pressure(p.route.address.Name)
	}
	if level := store.PressureLevel(p.fwd.memory.level.Load()); level > now.Level {
		return store.Pressure{level, "memory"}
	}
	return now
}

// UpdateCredit gives the link the window that there is room for now.
func (p *Publisher) UpdateCredit() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.updateCreditLocked()
}

func (p *Publisher) updateCreditLocked() {
	whole := uint32(p.fwd.cfg.LinkCredit)
	now := p.currentPressure()
	share := whole
	if p.route != nil {
		if a := p.route.address; a.Balancer() != nil && !a.HasConsumers() {
			now, p.rejectedOnce = store.Pressure{store.PressureFull, noConsumers}, true
		}
	}
	p.rejectedOnce = p.rejectedOnce && now.Level == store.PressureFull
	switch {
	case now.Level == store.PressureLow:
		share = max(whole/lowShare, 1)
	case p.rejectedOnce:
		share = 0
	case now.Level == store.PressureFull:
		share = 1 // who has no credit can't be told why
	}
	before := whole - p.withheld
	p.withheld = whole - share
	switch {
	case share < before:
		p.link.Withhold(before - share)
	case share > before:
		p.link.Grant(share-before, nil)
	}
	if now == p.pressure {
		return
	}
	p.pressure, p.pressureSince = now, time.Now()
	if now.Level >= store.PressureLow {
		p.fwd.metrics.narrowed.WithLabelValues(now.Reason).Inc()
	}
	p.sendPressureLocked()
}

// sendPressureLocked tells the publisher why its credit is what it is.
func (p *Publisher) sendPressureLocked() {
	text := p.pressure.Level.String()
	if p.pressure.Reason != "" {
		text += ": " + p.pressure.Reason
	}
	p.link.SetFlowProperties(map[amqp.Symbol]any{propPressure: text}, nil)
}

// noteRejection notes that the publisher has heard a refusal: while nothing can be kept it gets no credit for more.
func (p *Publisher) noteRejection() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.pressure.Level == store.PressureFull && !p.rejectedOnce {
		p.rejectedOnce = true
		p.updateCreditLocked()
	}
}
