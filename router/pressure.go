package router

import (
	"context"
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

// memoryMarks watches the payloads in this node's memory: from warn on all publishers are told, from low on they have less
// credit, from full on what would have to be kept, or to wait, is refused, and at the budget's limit, which lies above, the readers wait.
type memoryMarks struct {
	budget          *endpoint.Budget
	warn, low, full int64
	level           atomic.Uint32
	changed         func()
}

func newMemoryMarks(b *endpoint.Budget, changed func()) *memoryMarks {
	return &memoryMarks{budget: b, warn: b.Limit() / 8 * 5, low: b.Limit() / 4 * 3, full: b.Limit() / 8 * 7, changed: changed}
}

// refuses is asked for each publish that is captured or withheld.
func (m *memoryMarks) refuses() bool {
	used := m.budget.Used()
	return used >= m.low && m.look(used) == store.PressureFull
}

// crowded reports whether half of the memory is in use. Idle subscribers then buffer nothing more, so they cannot raise
// the level to the point where publishers are affected.
func (m *memoryMarks) crowded() bool { return m.budget.Used() >= m.budget.Limit()/2 }

// short tells whether publishers have less credit for it.
func (m *memoryMarks) short() bool { return store.PressureLevel(m.level.Load()) >= store.PressureLow }

// look finds the level. The way back is an eighth of the limit longer than the way there.
func (m *memoryMarks) look(used int64) store.PressureLevel {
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
	all  map[*publisher]struct{}
	wake chan struct{}
}

func (h *publishers) add(p *publisher) {
	h.mu.Lock()
	h.all[p] = struct{}{}
	h.mu.Unlock()
}

func (h *publishers) remove(p *publisher) {
	h.mu.Lock()
	delete(h.all, p)
	h.mu.Unlock()
}

// pressed makes watchPressure look again. It never blocks.
func (h *publishers) pressed() {
	select {
	case h.wake <- struct{}{}:
	default:
	}
}

// memoryEvery is how often the memory in use is looked at: it rises and falls where nobody could tell.
const memoryEvery = 100 * time.Millisecond

// watchPressure gives publishers the credit that there is room for.
func (r *Router) watchPressure(ctx context.Context) {
	t := time.NewTicker(memoryEvery)
	defer t.Stop()
	told := store.PressureNone
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
			r.memory.look(r.budget.Used())
			continue
		case <-r.publishers.wake:
		}
		if level := store.PressureLevel(r.memory.level.Load()); level != told {
			told = level
			r.metrics.memory.Set(float64(level))
			r.cfg.Logger.Warn("memory level changes", "to", level.String(), "used", r.budget.Used(), "limit", r.budget.Limit())
		}
		r.publishers.mu.Lock()
		list := make([]*publisher, 0, len(r.publishers.all))
		for p := range r.publishers.all {
			list = append(list, p)
		}
		r.publishers.mu.Unlock()
		for _, p := range list {
			p.resize()
		}
	}
}

// pressureNow is the worst that the publisher has to heed. A relay's is the node's alone: what one address can't take is refused.
func (p *publisher) pressureNow() store.Pressure {
	var now store.Pressure
	if p.only != nil && p.only.address.temporary == "" {
		now = p.router.store.Pressure(p.only.address.name)
	}
	if level := store.PressureLevel(p.router.memory.level.Load()); level > now.Level {
		return store.Pressure{level, "memory"}
	}
	return now
}

// resize gives the link the window that there is room for now.
func (p *publisher) resize() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.resizeLocked()
}

func (p *publisher) resizeLocked() {
	whole := uint32(p.router.cfg.LinkCredit)
	now := p.pressureNow()
	share := whole
	if p.only != nil {
		if x := p.only.address.any.Load(); x != nil && !x.taken() {
			now, p.knows = store.Pressure{store.PressureFull, noConsumers}, true
		}
	}
	p.knows = p.knows && now.Level == store.PressureFull
	switch {
	case now.Level == store.PressureLow:
		share = max(whole/lowShare, 1)
	case p.knows:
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
	p.pressure, p.pressed = now, time.Now()
	if now.Level >= store.PressureLow {
		p.router.metrics.narrowed.WithLabelValues(now.Reason).Inc()
	}
	p.tellLocked()
}

// tellLocked tells the publisher why its credit is what it is.
func (p *publisher) tellLocked() {
	text := p.pressure.Level.String()
	if p.pressure.Reason != "" {
		text += ": " + p.pressure.Reason
	}
	p.link.SetFlowProperties(map[amqp.Symbol]any{propPressure: text}, nil)
}

// refused notes that the publisher has heard a refusal: while nothing can be kept it gets no credit for more.
func (p *publisher) refused() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.pressure.Level == store.PressureFull && !p.knows {
		p.knows = true
		p.resizeLocked()
	}
}
