package storeclient

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A shard's leader reports two reasons to hold publishers back, and this file applies both at the router:
//   - Pressure is a shortage of disk space or memory in the whole shard. At rpc.LevelWarn publishers are warned. At rpc.LevelLow
//     the router allows fewer publishes in the publish stream, which holds its unanswered publishes to the shard. At
//     rpc.LevelFull every publish is refused.
//   - A subscription that is at its limit can refuse the messages that match its address and selector.
//
// pressureDivisor divides the bounds of the publish stream while the pressure is rpc.LevelLow or worse. For example, bounds of
// 8192 messages and 16 MiB become 128 messages and 256 KiB.
const pressureDivisor = 64

// refusals describes which publishes a shard currently refuses, so that Admit can reject such publishes at the router, without
// sending them to the leader.
type refusals struct {
	mu        sync.RWMutex
	all       *amqp.Error  // if set, the error for every publish
	addresses refusalIndex // the refusing subscriptions that have no selector
	selected  refusalIndex // the refusing subscriptions that have a selector
}

// refusedView is the view (the address and the optional selector) of a subscription that is at its limit, and so refuses
// publishes.
type refusedView struct {
	address  string // may also be a pattern or a list of addresses
	text     string // the text of the selector
	selector *selector.Selector
	err      *amqp.Error
}

// refusedViews is a list of views. The slice must not be modified, because a store.Admission reads the slice without a lock.
type refusedViews []*refusedView

// check implements store.Admission.Check. It returns the error of the first view whose selector matches the message.
func (s refusedViews) check(client selector.ClientHash, head *amqp.Sections) *amqp.Error {
	message := selector.NewMessage(head)
	for _, x := range s {
		if x.selector.MatchFrom(client, &message) {
			return x.err
		}
	}
	return nil
}

// refusalIndex indexes the refused views by address. A view whose address is a list is indexed under every element of the list.
type refusalIndex struct{ model.PatternMap[refusedViews] }

// update replaces the refusal of a view, or removes it if v.err is nil.
func (x *refusalIndex) update(v *refusedView) {
	for element := range model.Elements(v.address) {
		views, _ := x.Get(element)
		views = slices.DeleteFunc(slices.Clone(views), func(old *refusedView) bool { return old.address == v.address && old.text == v.text })
		if v.err != nil {
			views = append(views, v)
		}
		if len(views) > 0 {
			x.Set(element, views)
		} else {
			x.Delete(element)
		}
	}
}

// lookUp returns an error if every publish to address is refused. Otherwise lookUp returns the refusing subscriptions of address
// that have a selector. These refuse only the messages that match, so the caller must test each message with refusedViews.check.
func (r *refusals) lookUp(address string) (selected refusedViews, err *amqp.Error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if r.all != nil {
		return nil, r.all
	}
	if views, found := r.addresses.First(address); found {
		return nil, views[0].err
	}
	r.selected.Each(address, func(views refusedViews) bool {
		if selected == nil {
			selected = slices.Clip(views) // Clip, so that a later append copies the shared slice instead of modifying it.
		} else {
			selected = append(selected, views...)
		}
		return true
	})
	return selected, nil
}

// OnPressure implements store.Store.
func (c *Client) OnPressure(f func()) { c.onPressure.Store(&f) }

// tableChanged is called with each new address table. If any shard is under pressure, tableChanged notifies the router, because
// the new table may change which addresses that shard stores, and thus which addresses are under pressure.
func (c *Client) tableChanged() {
	if c.pressured.Load() > 0 {
		c.onPressure.call()
	}
}

// Pressure implements store.Store.
func (c *Client) Pressure(address string) store.Pressure {
	p := c.shardPressure(address)
	if p.Level == rpc.LevelOK {
		return store.Pressure{}
	}
	return store.Pressure{Level: min(store.PressureLevel(p.Level), store.PressureFull), Reason: p.Reason.String()}
}

// shardPressure returns the pressure last reported by the leader of the shard that stores address, or zero if address is not
// durable.
func (c *Client) shardPressure(address string) rpc.Pressure {
	if c.pressured.Load() == 0 {
		return rpc.Pressure{}
	}
	t := c.lease.table.Load()
	if !t.stores(address) {
		return rpc.Pressure{}
	}
	s := t.shardOf(address)
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.pressure
}

// bounds returns the current bounds of the publish stream. The caller holds s.mu.
func (s *shard) bounds() (messages int, bytes int64) {
	cfg := &s.client.cfg
	if s.pressure.Level < rpc.LevelLow {
		return cfg.StreamMessages, cfg.StreamBytes
	}
	return max(cfg.StreamMessages/pressureDivisor, 1), max(cfg.StreamBytes/pressureDivisor, 1)
}

// handleAddressStatus applies the leader's update of the refused addresses and of the shard's pressure.
func (s *shard) handleAddressStatus(m *pb.AddressStatus) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.updateRefusals(rpc.PressureFromProto(m.Pressure), func(r *refusals) {
		for _, address := range m.Cleared {
			r.addresses.update(&refusedView{address: address})
		}
		for _, t := range m.Refusing {
			r.addresses.update(&refusedView{address: t.Address, err: refusalError(s.id, t.Refusal)})
		}
	})
}

// handleSelectorStatus applies the leader's report that a subscription with a selector has begun to refuse the matching messages
// or, if m.Refusal is nil, has stopped refusing them.
func (s *shard) handleSelectorStatus(m *pb.SelectorStatus) {
	parsed, err := selector.Parse(m.Selector)
	if err != nil {
		s.log.Error("cannot parse a selector; live subscribers may get copies of messages that the shard rejects",
			"address", m.Address, "selector", m.Selector, "error", err)
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	view := &refusedView{address: m.Address, text: m.Selector, selector: parsed}
	if m.Refusal != nil {
		view.err = refusalError(s.id, m.Refusal)
	}
	s.updateRefusals(s.pressure, func(r *refusals) { r.selected.update(view) })
}

// clearViews removes the refusals that are caused by the limits of subscriptions. The caller holds r.mu.
func (r *refusals) clearViews() { r.addresses, r.selected = refusalIndex{}, refusalIndex{} }

// updateRefusals sets the pressure to p, and calls change, with refusals.mu held, to edit the shard's refusals. The shard's
// goroutine notifies the router in its next round (shard.step). The caller holds s.mu.
func (s *shard) updateRefusals(p rpc.Pressure, change func(*refusals)) {
	next := s.refusals.Load()
	if next == nil {
		next = new(refusals)
	}
	next.mu.Lock()
	change(next)
	next.all = nil
	if p.Level >= rpc.LevelFull {
		// Refuse every publish. The refusals of individual addresses are kept, because they apply again when the pressure ends.
		next.all = refusalError(s.id, p.Refusal())
	}
	isEmpty := next.all == nil && next.addresses.Len()+next.selected.Len() == 0
	next.mu.Unlock()
	if isEmpty {
		next = nil // nil lets admit skip the search for a refusal
	}
	if old := s.refusals.Swap(next); old != nil || next != nil {
		s.admissionChanged = true
	}
	if p != s.pressure {
		s.setPressure(p)
	}
}

// setPressure records a new pressure, which may change the bounds of the publish stream. The caller holds s.mu.
func (s *shard) setPressure(p rpc.Pressure) {
	switch {
	case s.pressure.Level == rpc.LevelOK:
		s.client.pressured.Add(1)
	case p.Level == rpc.LevelOK:
		s.client.pressured.Add(-1)
	}
	s.pressure = p
	s.pressureChanged = true
	s.checkFull() // the stream may exceed the new bounds
}

// reportPressure logs a change in pressure and notifies the router. Only the shard's goroutine calls it.
func (s *shard) reportPressure(p rpc.Pressure) {
	was := s.reportedPressure
	s.reportedPressure = p
	if p != was {
		p.Log(s.log, was)
	}
	s.client.onPressure.call()
}
