package storeclient

import (
	"cmp"
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// pressureDivisor divides the bounds of a publish stream while its shard is at rpc.LevelLow or above.
const pressureDivisor = 64

// refusals is an immutable snapshot of the publishes that a shard refuses.
type refusals struct {
	all    *amqp.Error // if set, every publish is refused with it
	topics map[string]*amqp.Error
	// selected holds the addresses at which only messages matching certain selectors are refused.
	selected map[string]refusedSelectors
	// byElement indexes the entries of topics and selected whose keys are patterns or lists.
	byElement model.PatternMap[*elementRefusals]
}

// elementRefusals holds the refusals of the patterns and lists that have one element in common.
type elementRefusals struct {
	err      *amqp.Error
	selected refusedSelectors
}

// refusedSelectors lists the selectors of the full subscriptions at an address. It is immutable.
type refusedSelectors []refusedSelection

type refusedSelection struct {
	selector *selector.Selector
	err      *amqp.Error
}

// check is the store.Admission.Check of the address.
func (s refusedSelectors) check(client selector.ClientHash, head *amqp.Sections) *amqp.Error {
	message := selector.NewMessage(head)
	for _, x := range s {
		if x.selector.MatchFrom(client, &message) {
			return x.err
		}
	}
	return nil
}

// index fills byElement.
func (r *refusals) index() {
	at := func(element string) *elementRefusals {
		entry, found := r.byElement.Get(element)
		if !found {
			entry = &elementRefusals{}
			r.byElement.Set(element, entry)
		}
		return entry
	}
	for key, err := range r.topics {
		if model.IsPattern(key) {
			for element := range model.Elements(key) {
				at(element).err = err
			}
		}
	}
	for key, selectors := range r.selected {
		if model.IsPattern(key) {
			for element := range model.Elements(key) {
				entry := at(element)
				entry.selected = append(entry.selected, selectors...)
			}
		}
	}
}

func (r *refusals) errorFor(address string) (err *amqp.Error) {
	if r.all != nil {
		return r.all
	}
	r.byElement.Each(address, func(entry *elementRefusals) bool {
		err = entry.err
		return err == nil
	})
	return cmp.Or(err, r.topics[address])
}

// selectorsFor returns the refused selectors of an address and of the patterns and lists that match it.
func (r *refusals) selectorsFor(address string) refusedSelectors {
	// Clip makes append copy the slice, which belongs to a snapshot that other goroutines read.
	list := slices.Clip(r.selected[address])
	r.byElement.Each(address, func(entry *elementRefusals) bool {
		list = append(list, entry.selected...)
		return true
	})
	return list
}

// OnPressure implements store.Store.
func (c *Client) OnPressure(f func()) { c.onPressure.Store(&f) }

// tableChanged notifies the router if a new address table may have changed the pressure on some addresses.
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

// shardPressure returns the pressure that the leader of a durable address's shard last reported.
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

// handleTopicStatus applies a change in the addresses that the shard refuses, and in its pressure.
func (s *shard) handleTopicStatus(m *pb.TopicStatus) {
	s.mu.Lock()
	defer s.mu.Unlock()
	next, selected := s.copyRefusals()
	for _, address := range m.Cleared {
		delete(next, address)
	}
	for _, t := range m.Refusing {
		next[t.Address] = refusalError(s.id, t.Refusal)
	}
	s.setRefusals(next, selected, rpc.PressureFromProto(m.Pressure))
}

// copyRefusals returns a mutable copy of the refusals caused by limits. The caller holds s.mu.
func (s *shard) copyRefusals() (topics map[string]*amqp.Error, selected map[string]refusedSelectors) {
	topics, selected = map[string]*amqp.Error{}, map[string]refusedSelectors{}
	if old := s.refusals.Load(); old != nil {
		maps.Copy(topics, old.topics)
		maps.Copy(selected, old.selected)
	}
	return topics, selected
}

// handleSelectorStatus adds or removes a refused selector of an address.
func (s *shard) handleSelectorStatus(m *pb.SelectorStatus) {
	parsed, err := selector.Parse(m.Selector)
	if err != nil {
		s.log.Error("cannot parse a selector; live subscribers may get copies of messages that the shard rejects",
			"address", m.Address, "selector", m.Selector, "error", err)
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	topics, selected := s.copyRefusals()
	list := slices.DeleteFunc(slices.Clone(selected[m.Address]), func(x refusedSelection) bool { return x.selector.String() == m.Selector })
	if m.Refusal != nil {
		list = append(list, refusedSelection{parsed, refusalError(s.id, m.Refusal)})
	}
	if selected[m.Address] = list; len(list) == 0 {
		delete(selected, m.Address)
	}
	s.setRefusals(topics, selected, s.pressure)
}

// setRefusals replaces the refusals and the pressure. The next step notifies the router. The caller holds s.mu.
func (s *shard) setRefusals(topics map[string]*amqp.Error, selected map[string]refusedSelectors, p rpc.Pressure) {
	// next stays nil if nothing is refused, which is the fast path of admit.
	var next *refusals
	if p.Level >= rpc.LevelFull {
		// Keep the refusals of single addresses, which apply again when the pressure ends.
		next = &refusals{all: refusalError(s.id, p.Refusal()), topics: topics, selected: selected}
	} else if len(topics)+len(selected) > 0 {
		next = &refusals{topics: topics, selected: selected}
	}
	if next != nil {
		next.index()
	}
	if old := s.refusals.Swap(next); old != nil || next != nil {
		s.admissionChanged = true
	}
	if p != s.pressure {
		s.setPressure(p)
	}
}

// setPressure changes the bounds of the publish stream. The caller holds s.mu.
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
