package publisher

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage/tick"
)

// This file slows publishers down when the node is under pressure, that is, short of memory or disk space. It does so by
// shrinking each link's credit window, according to the level of the pressure:
//
//   - warn: the window is unchanged, and the publisher is only told of the pressure.
//   - low: the link keeps a small fraction of the window (lowShare).
//   - full: the link keeps one credit, so that the publisher can learn the reason from a rejection. After that, the link gets
//     none.
//
// Manager.watchPressure follows the level, and Publisher.UpdateCredit applies the level to a link.

// noConsumers is the store.Pressure.Reason for an anycast (balanced or closest) address without consumers. Such an address is
// treated as being under full pressure.
const noConsumers = "no-consumers"

// lowShare divides a publisher's credit window at store.PressureLow. The default window of 1,000 shrinks to 15.
const lowShare = 64

// propPressure is the flow property that tells a publisher the pressure level and reason, or "ok".
const propPressure amqp.Symbol = "posthouse:pressure"

var errNoMemory = &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded, Description: "not stored: the node is out of memory",
	Info: map[amqp.Symbol]any{"reason": "memory", "retry-after-ms": uint32(1000)}}

// memoryPollInterval is how often the memory pressure is recomputed. Polling is needed because the memory budget sends no
// notification when its usage changes.
const memoryPollInterval = 100 * time.Millisecond

// idleMemoryPollInterval applies while there is no pressure and memory usage does not change. A burst may then be noticed one
// poll later, which is safe because the budget bounds the memory regardless of polling.
const idleMemoryPollInterval = 2 * memoryPollInterval

const pressureLogInterval = 30 * time.Second

// watchPressure updates the credit of all publishers whenever memory or store pressure changes, until ctx is done.
func (mgr *Manager) watchPressure(ctx context.Context) {
	t := time.NewTimer(tick.Until(memoryPollInterval))
	defer t.Stop()
	logged := store.PressureNone
	var loggedAt time.Time
	var lastUsed int64
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
			// If the level has changed, Poll signals pressureChanged. The next iteration of the loop then updates the credit.
			mgr.cfg.Memory.Poll()
			// A burst changes the level many times a second, so a decrease is logged only after pressureLogInterval.
			level := mgr.cfg.Memory.Level()
			if level > logged || (level < logged && time.Since(loggedAt) >= pressureLogInterval) {
				logged = level
				loggedAt = time.Now()
				mgr.cfg.Logger.Warn("memory pressure changed", "to", level.String(), "used", mgr.cfg.Budget.Used(), "limit", mgr.cfg.Budget.Limit())
			}
			interval := memoryPollInterval
			used := mgr.cfg.Budget.Used()
			if isIdle := level == store.PressureNone && used == lastUsed; isIdle {
				interval = idleMemoryPollInterval
			}
			lastUsed = used
			t.Reset(tick.Until(interval))
			continue
		case <-mgr.pressureChanged:
		}
		mgr.metrics.memory.Set(float64(mgr.cfg.Memory.Level()))
		for _, p := range mgr.publishers.List() {
			p.UpdateCredit()
		}
	}
}

// currentPressure returns the higher of the memory pressure and the store's pressure for the link's address. An anonymous link
// has no fixed address, so only memory pressure applies. Its messages to an address under pressure are rejected individually.
func (p *Publisher) currentPressure() store.Pressure {
	var pressure store.Pressure
	if p.route != nil && p.route.address.TempOwner == "" {
		pressure = p.manager.store.Pressure(p.route.address.Name)
	}
	if level := p.memory.Level(); level > pressure.Level {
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
	whole := uint32(p.manager.cfg.LinkCredit)
	pressure := p.currentPressure()
	share := whole
	if p.route != nil {
		if a := p.route.address; a.Balancer() != nil && !a.HasConsumers() {
			// Without consumers, any message would be released back to the publisher. So the link gets no credit at all: setting
			// rejectedOnce skips the single credit that full pressure normally allows.
			pressure = store.Pressure{Level: store.PressureFull, Reason: noConsumers}
			p.rejectedOnce = true
		}
	}
	// Under full pressure the link has one credit until a message is rejected, at which point noteRejection sets rejectedOnce.
	// Clear the flag when full pressure ends, so that the next period of full pressure starts with one credit again.
	p.rejectedOnce = p.rejectedOnce && pressure.Level == store.PressureFull
	switch {
	case pressure.Level == store.PressureLow:
		share = max(whole/lowShare, 1)
	case p.rejectedOnce:
		// Give no credit, because further messages would fail too. The client already knows the reason.
		share = 0
	case pressure.Level == store.PressureFull:
		share = 1 // Allow one message, which either waits or gets a rejection that tells the publisher the reason.
	}
	// Adjust the link's credit by the change in the window's size. The credit cannot simply be set to the new size, because
	// messages in flight hold part of the window.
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
	p.pressure = pressure
	p.pressureSince = time.Now()
	if pressure.Level >= store.PressureLow {
		p.manager.metrics.creditReduced.WithLabelValues(pressure.Reason).Inc()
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
