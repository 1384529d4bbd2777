package selector

import "github.com/posthouse/posthouse/router/amqp"

// Limits enforced by [Parse].
const (
	MaxLength  = 4 << 10 // bytes of selector text
	MaxNames   = 16      // distinct application properties
	MaxNesting = 64      // depth of parentheses, NOT and unary signs
)

// A Selector is a parsed selector. It is immutable and safe for concurrent use.
type Selector struct {
	text     string
	root     node
	names    []string   // application property names, indexed by node.slot
	excluded ClientHash // see Exclude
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
	return &Selector{text: text, root: root, names: p.names, excluded: excluded}, nil
}

// String returns the text that was parsed.
func (s *Selector) String() string { return s.text }

// maxSteps limits the total LIKE work per message. It is far more than realistic patterns need, and takes less than a
// millisecond.
const maxSteps = 100_000

// Match reports whether the message satisfies the selector. The body is not examined and may be missing. Once its LIKE
// patterns exceed a fixed work limit, the remaining ones are decided in favor of a match, because an unwanted message
// does less harm than a lost one or a stalled node. The other conditions still apply.
func (s *Selector) Match(m *amqp.Sections) bool {
	x := message{sections: *m, names: s.names, steps: maxSteps, favorable: yes}
	return s.root.truth(&x) == yes || x.undecided
}
