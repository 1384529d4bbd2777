package selector

import (
	"time"
	"unicode/utf8"
	"unsafe"
)

// In this package, "work" is the estimated processor time of evaluating a selector. These constants give the work of each basic
// operation. Work is computed by counting operations instead of reading a clock, so the estimate is the same on every node.
const (
	nodeWork      = 15 * time.Nanosecond  // evaluating an operator or operand
	lookupWork    = 30 * time.Nanosecond  // finding and decoding an application property
	equalityWork  = 100 * time.Nanosecond // comparing two strings of the message
	formatWork    = 150 * time.Nanosecond // turning a UUID or a char into a string
	remainderWork = 400 * time.Nanosecond // the worst case of a floating-point %
	stepWork      = 3 * time.Nanosecond   // matching one byte against 64 states of a LIKE automaton (see pattern.go)
	entryWork     = 60 * time.Nanosecond  // adding an application property to the hash table of a Message
	scanWork      = 4 * time.Nanosecond   // scanning one byte of a message section

	bytesPerNanosecond = 16 // the speed of hashing or comparing strings
)

// typicalString is the length in bytes that Cost.Weight assumes for the strings of a message.
const typicalString = 256

// Cost holds the costs of a selector that do not depend on any particular message.
type Cost struct {
	// Weight is the worst-case work, in nanoseconds, for a message whose strings have up to 256 bytes. With longer strings the
	// work grows at most in proportion. A comparison with a literal weighs 75, and LIKE '%text%' about 800.
	//
	// Weight is at least the length of the selector's text in bytes, because a long text is costly even if it is quick to
	// evaluate: a shard of the store hashes the text for each batch, and rewrites the text when deleting old messages.
	Weight int
	// Memory is the size of the parsed selector in bytes.
	Memory int
}

// Cost returns the selector's cost.
func (s *Selector) Cost() Cost { return s.cost }

// CostOf returns the cost of a selector's text, or the zero Cost if the text is empty or invalid.
func CostOf(text string) Cost {
	if text == "" {
		return Cost{}
	}
	s, err := Parse(text)
	if err != nil {
		return Cost{}
	}
	return s.cost
}

// measure adds the cost of the syntax tree n to s.cost. It also adds n's work to s.fixedWork, except for the work of LIKE
// automata, which depends on the message.
func (s *Selector) measure(n *node) {
	work := nodeWork
	textBytes := len(n.literal.s)
	switch n.op {
	case opProperty:
		work += lookupWork
		textBytes = len(s.names[n.slot])
	case opLike:
		p := n.pattern
		textBytes = len(p.prefix) + len(p.suffix)
		s.cost.Weight += int(p.work(p.mostRead(typicalString)))
		s.cost.Memory += int(unsafe.Sizeof(*p)) + cap(p.words)*int(unsafe.Sizeof(stateWord{}))
	case opEqual, opUnequal:
		if n.args[0].kind() == null && n.args[1].kind() == null {
			work += equalityWork
		}
	}
	if n.join == opRemainder {
		work += remainderWork
	}
	work += time.Duration(textBytes / bytesPerNanosecond)
	s.fixedWork += work
	s.cost.Weight += int(work)
	s.cost.Memory += textBytes + cap(n.args)*int(unsafe.Sizeof(*n))
	for i := range n.args {
		s.measure(&n.args[i])
	}
}

// work returns the work that the automaton of a LIKE pattern needs for the given number of input bytes.
func (p *pattern) work(read int) time.Duration { return time.Duration(read*len(p.words)) * stepWork }

// mostRead returns how many bytes the automaton of a LIKE pattern reads at most, from a string of the given length.
func (p *pattern) mostRead(length int) int {
	if p.searches {
		return length
	}
	return min(length, p.final*utf8.UTFMax)
}
