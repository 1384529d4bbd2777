package selector

import "github.com/posthouse/posthouse/router/amqp"

// message is the evaluation state of one Match call.
type message struct {
	sections  amqp.Sections // a copy, so that the caller's value does not escape
	names     []string
	scanned   bool
	steps     int                // remaining LIKE steps; negative once exhausted
	favorable truth              // the result of the current condition that favors a match
	undecided bool               // the steps ran out in a condition that is an operand, where neither result is known to be favorable
	found     [MaxNames]amqp.Raw // application property values, indexed like names
}

func (m *message) property(slot uint8) value {
	if !m.scanned {
		m.scanProperties()
	}
	return decodeValue(m.found[slot])
}

// scanProperties finds all application properties that the selector names. The first of duplicate keys wins.
func (m *message) scanProperties() {
	m.scanned = true
	missing := len(m.names)
	for e := m.sections.Map(amqp.SectionApplicationProperties); missing > 0 && e.Next(); {
		for i, name := range m.names {
			if m.found[i] == nil && e.Key().Is(name) {
				m.found[i] = e.Value()
				missing--
			}
		}
	}
}
