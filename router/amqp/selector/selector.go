package selector

import (
	"fmt"
	"time"
	"unsafe"

	"github.com/posthouse/posthouse/router/amqp"
)

// Limits enforced by [Parse].
const (
	MaxLength  = 32 << 10 // bytes of selector text
	MaxNames   = 16       // distinct application properties
	MaxNesting = 64       // depth of parentheses, NOT and unary signs
	MaxWeight  = 100_000  // estimated nanoseconds per evaluation; see Cost.Weight
)

// An evaluation cannot be interrupted, and a string in a message can have megabytes. These constants bound the work for one message.
const (
	// longString is the length in bytes up to which a string is always read. Cost.Weight bounds the work for such strings.
	longString = 60 << 10
	// maxLongWork is the Message.Work up to which longer strings are read. It is enough to search 16 MB with LIKE '%text%'.
	maxLongWork = 50 * time.Millisecond
)

// A Selector is a parsed selector. It is immutable and safe for concurrent use.
type Selector struct {
	text     string
	root     node
	names    []string   // application property names, indexed by node.slot
	excluded ClientHash // the client whose messages the no-local filter excludes, or 0

	cost      Cost
	fixedWork time.Duration // the estimated processor time per message, without LIKE matching
}

// Parse parses a selector. An empty selector matches every message. The error is meant for end users and gives the
// position of the problem.
func Parse(text string) (*Selector, error) {
	excluded, condition := CutExcluded(text)
	p := parser{lexer: lexer{text: condition}}
	root := p.selector()
	if p.err != nil {
		return nil, p.err
	}
	s := &Selector{text: text, root: root, names: p.names, excluded: excluded}
	s.cost.Memory = int(unsafe.Sizeof(*s)) + len(text) + cap(s.names)*int(unsafe.Sizeof(text))
	s.measure(&s.root)
	s.cost.Weight = max(s.cost.Weight, len(text))
	if s.cost.Weight > MaxWeight {
		return nil, fmt.Errorf("selector: too costly: its weight is %d, maximum is %d; use fewer conditions, "+
			"above all LIKE patterns that search, such as '%%text%%'", s.cost.Weight, MaxWeight)
	}
	return s, nil
}

// String returns the text that was parsed.
func (s *Selector) String() string { return s.text }

// Match reports whether the message satisfies the selector. The body is not examined and may be missing. To apply several
// selectors to a message, or to get Message.Work, use Selects.
func (s *Selector) Match(sections *amqp.Sections) bool {
	m := NewMessage(sections)
	return s.Selects(&m)
}

// Selects reports whether m satisfies the selector, and adds the estimated processor time of the evaluation to m.Work.
// It also returns true if m's strings are too long to find out, because an unwanted message does less harm than a lost one.
func (s *Selector) Selects(m *Message) bool {
	m.names = s.names
	m.work += s.fixedWork
	m.gaveUp = false
	return s.root.truth(m) == yes || m.gaveUp
}
