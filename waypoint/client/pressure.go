package client

import (
	"maps"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// pressureShare is the part of a window that is left while a shard is under pressure.
const pressureShare = 64

// refusing says what a shard refuses. It is never changed, only exchanged.
type refusing struct {
	all    *amqp.Error // everything, for this reason
	topics map[string]*amqp.Error
	// selected are the messages to an address that are refused, where others are not.
	selected map[string]refusedSelectors
}

// refusedSelectors says why messages are refused that certain selectors select. It is never changed.
type refusedSelectors []refusedSelection

type refusedSelection struct {
	by  *selector.Selector
	err *amqp.Error
}

// check says why a message is refused, nil if it is not. Its head has been scanned.
func (s refusedSelectors) check(head *amqp.Sections) *amqp.Error {
	for _, x := range s {
		if x.by.Match(head) {
			return x.err
		}
	}
	return nil
}

func (r *refusing) refuses(address string) *amqp.Error {
	if r.all != nil {
		return r.all
	}
	return r.topics[address]
}

// pressureWatch tells the router that Pressure may answer differently.
type pressureWatch struct {
	shards atomic.Int32 // under pressure
	f      atomic.Pointer[func()]
}

// OnPressure sets the function that is called when Pressure may answer differently. It must not block. Set it before the first Admit.
func (a *Client) OnPressure(f func()) { a.pressure.f.Store(&f) }

func (a *Client) pressureChanged() {
	if f := a.pressure.f.Load(); f != nil {
		(*f)()
	}
}

// capturesChanged: addresses may have come to a shard that is under pressure, or may be no longer captured.
func (a *Client) capturesChanged() {
	if a.pressure.shards.Load() > 0 {
		a.pressureChanged()
	}
}

// Pressure implements store.Store.
func (a *Client) Pressure(address string) store.Pressure {
	p := a.shardPressure(address)
	if p.Level == rpc.LevelOK {
		return store.Pressure{}
	}
	return store.Pressure{Level: min(store.PressureLevel(p.Level), store.PressureFull), Reason: p.Reason.String()}
}

// shardPressure says whether publishers to an address are to be warned or to have less credit, as far as its shard's leader has told. It is not to be asked for each
// publish: Admit refuses what is to be refused.
func (a *Client) shardPressure(address string) rpc.Pressure {
	if a.pressure.shards.Load() == 0 {
		return rpc.Pressure{}
	}
	t := a.lease.table.Load()
	if t.capture(address) == free {
		return rpc.Pressure{}
	}
	s := t.shardOf(address)
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.press
}

// bounds is how much may wait in the lane. The lock is held.
func (s *shard) bounds() (messages int, bytes int64) {
	cfg := &s.agent.cfg
	if s.press.Level < rpc.LevelLow {
		return cfg.LaneMessages, cfg.LaneBytes
	}
	return max(cfg.LaneMessages/pressureShare, 1), max(cfg.LaneBytes/pressureShare, 1)
}

// topics takes what has changed in what the shard refuses.
func (s *shard) topics(m *pb.TopicStatus) {
	s.mu.Lock()
	defer s.mu.Unlock()
	next, selected := s.refusedNow()
	for _, address := range m.Cleared {
		delete(next, address)
	}
	for _, t := range m.Refusing {
		next[t.Address] = refusalError(s.id, t.Refusal)
	}
	s.setRefusing(next, selected, rpc.PressureFromProto(m.Pressure))
}

// refusedNow copies what is refused for limits. The lock is held.
func (s *shard) refusedNow() (topics map[string]*amqp.Error, selected map[string]refusedSelectors) {
	topics, selected = map[string]*amqp.Error{}, map[string]refusedSelectors{}
	if old := s.refusing.Load(); old != nil {
		maps.Copy(topics, old.topics)
		maps.Copy(selected, old.selected)
	}
	return topics, selected
}

// selections takes what is refused of an address, where not all is.
func (s *shard) selections(m *pb.SelectorStatus) {
	var list refusedSelectors
	for _, x := range m.Refusing {
		by, err := selector.Parse(x.Selector)
		if err != nil {
			s.log.Error("a selector can't be read: the shard refuses its messages, and direct subscribers get a copy of each attempt", "address", m.Address, "selector", x.Selector, "error", err)
			continue
		}
		list = append(list, refusedSelection{by, refusalError(s.id, x.Refusal)})
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	topics, selected := s.refusedNow()
	if selected[m.Address] = list; len(list) == 0 {
		delete(selected, m.Address)
	}
	s.setRefusing(topics, selected, s.press)
}

// setRefusing exchanges what the shard refuses, and how much may wait for it. The lock is held; the router is told by the next turn.
func (s *shard) setRefusing(topics map[string]*amqp.Error, selected map[string]refusedSelectors, p rpc.Pressure) {
	var next *refusing
	if p.Level >= rpc.LevelFull {
		next = &refusing{all: refusalError(s.id, &pb.Refusal{Reason: uint32(p.Reason), RetryAfterMs: p.RetryAfterMS}), topics: topics, selected: selected}
	} else if len(topics)+len(selected) > 0 {
		next = &refusing{topics: topics, selected: selected}
	}
	if old := s.refusing.Swap(next); old != nil || next != nil {
		s.changed = true
	}
	if p != s.press {
		s.setPressure(p)
	}
}

// setPressure narrows or widens the lane. The lock is held.
func (s *shard) setPressure(p rpc.Pressure) {
	switch {
	case s.press.Level == rpc.LevelOK:
		s.agent.pressure.shards.Add(1)
	case p.Level == rpc.LevelOK:
		s.agent.pressure.shards.Add(-1)
	}
	s.press, s.pressed = p, true
	s.noteFull() // what waits already may be too much now
}

// tellPressure tells people and the router. Only the shard's goroutine calls it.
func (s *shard) tellPressure(p rpc.Pressure) {
	was := s.told
	s.told = p
	if p != was {
		p.Log(s.log, was)
	}
	s.agent.pressureChanged()
}
