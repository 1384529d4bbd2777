package selector

import "github.com/posthouse/posthouse/router/amqp"

// Limits of a selector.
const (
	MaxLength  = 4 << 10 // bytes of the text
	MaxNames   = 16      // different application properties
	MaxNesting = 64      // parentheses, NOT and signs around one value
)

// Selector is a parsed selector. It is never changed, and safe for concurrent use.
type Selector struct {
	text  string
	root  node
	names []string // of application properties, by their slot
}

// Parse reads a selector. An empty one selects everything.
func Parse(text string) (*Selector, error) {
	p := parser{lexer: lexer{text: text}}
	root := p.selector()
	if p.err != nil {
		return nil, p.err
	}
	return &Selector{text: text, root: root, names: p.names}, nil
}

// String is the text as it was given.
func (s *Selector) String() string { return s.text }

// maxSteps is what all patterns of a selector may take for one message: many times what any takes that is meant to find something, and less than a millisecond.
const maxSteps = 100_000

// Match tells whether the message is selected. Its body is not looked at, and need not be there. It is selected, too, if that would take very long to find out: a message that nobody has asked
// for does less harm than one that is missing, or than a node that is busy with it.
func (s *Selector) Match(m *amqp.Sections) bool {
	x := message{sections: *m, names: s.names, steps: maxSteps}
	return s.root.truth(&x) == yes || x.steps < 0
}
