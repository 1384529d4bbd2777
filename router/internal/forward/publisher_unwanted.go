package forward

import (
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

const (
	maxUnwanted = 16 << 10
	// unwantedOverhead is the memory of an address in an unwantedSet, apart from its text.
	unwantedOverhead = 96
	// maxUnwantedChecks is how many addresses of a link one tick checks.
	maxUnwantedChecks = 1024
)

// unwantedSet has the addresses at which a forwarding rule was refused because nothing stores them. The rule is notified when
// that changes. This only saves time, so the set may omit an address: the rule's own retries get to it too.
type unwantedSet struct {
	has         map[string]bool
	queue       []string // in the order of their next check
	bytes, paid int64
}

// add adds an address if the link can pay for it.
func (s *unwantedSet) add(address string, link *endpoint.Receiver) {
	if s.has[address] || len(s.queue) == maxUnwanted {
		return
	}
	size := int64(len(address) + unwantedOverhead)
	if s.bytes+size > s.paid {
		if !link.BorrowCache(size) {
			return
		}
		s.paid += size
	}
	if s.has == nil {
		s.has = map[string]bool{}
	}
	s.has[address] = true
	s.queue = append(s.queue, address)
	s.bytes += size
}

// takeWanted checks the next addresses, and removes and returns those that are stored now.
func (s *unwantedSet) takeWanted(st store.Store) (wanted []string) {
	for left := min(len(s.queue), maxUnwantedChecks); left > 0 && len(wanted) < wire.MaxWanted; left-- {
		address := s.queue[0]
		s.queue = s.queue[1:]
		if st.Admit(address).Kind != store.Durable {
			s.queue = append(s.queue, address)
			continue
		}
		delete(s.has, address)
		s.bytes -= int64(len(address) + unwantedOverhead)
		wanted = append(wanted, address)
	}
	return wanted
}

// announceWanted tells a forwarding rule which of its refused addresses are stored now. It is called periodically.
func (p *Publisher) announceWanted() {
	if p.rule == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if wanted := p.rule.unwanted.takeWanted(p.fwd.store); len(wanted) > 0 {
		p.link.SetFlowProperties(wire.WantedProperties(wanted), nil)
	}
}
