package selector

import "github.com/posthouse/posthouse/router/amqp"

// message is the message that a Match is about, and what is known of it by now.
type message struct {
	sections amqp.Sections // a copy, so that the caller's may be on its stack
	names    []string
	walked   bool
	steps    int                // left for patterns; below 0: it took too many
	found    [MaxNames]amqp.Raw // application properties, by the slots of their names
}

func (m *message) property(slot uint8) value {
	if !m.walked {
		m.walk()
	}
	return read(m.found[slot])
}

// walk finds all application properties that the selector names. Of two with one name the first one counts.
func (m *message) walk() {
	m.walked = true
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
