package selector

import "time"

// truth is a value of SQL's three-valued logic. The values are ordered so that AND is min, OR is max and NOT is negation.
type truth int8

const (
	no truth = iota - 1
	unknown
	yes
)

func truthOf(is bool) truth {
	if is {
		return yes
	}
	return no
}

type op uint8

const (
	opLiteral    op = iota // the constant in node.literal
	opProperty             // the application property named Selector.names[node.slot]
	opField                // the header or properties field in node.field
	opArithmetic           // node.args, combined from left to right by each operand's join operator
	opNegate

	opOr // the first of the operators that yield a truth
	opAnd
	opNot
	opIsNull
	opIn      // args[0] equals one of the other args
	opBetween // args[1] <= args[0] <= args[2]
	opNotBetween
	opLike
	opEqual
	opUnequal
	opLess
	opLessOrEqual
	opGreater
	opGreaterOrEqual // the last of the operators that yield a truth

	opAdd // opAdd and the operators below appear only in node.join
	opSubtract
	opMultiply
	opDivide
	opRemainder
)

func (o op) condition() bool { return opOr <= o && o <= opGreaterOrEqual }

// node is a node of the syntax tree. A chain of operators of equal precedence (a AND b AND c, a + b - c) is a single
// node, so tree depth is bounded by the nesting in the text.
type node struct {
	op      op
	join    op // for an operand of opArithmetic, the preceding operator
	slot    uint8
	field   field
	literal value
	pattern *pattern
	args    []node
}

// truth evaluates n as a condition. A value that is not a boolean is unknown.
func (n *node) truth(m *Message) truth {
	switch n.op {
	case opOr:
		t := no
		for i := 0; i < len(n.args) && t != yes; i++ {
			t = max(t, n.args[i].truth(m))
		}
		return t
	case opAnd:
		t := yes
		for i := 0; i < len(n.args) && t != no; i++ {
			t = min(t, n.args[i].truth(m))
		}
		return t
	case opNot:
		return -n.args[0].truth(m)
	}
	if n.op.condition() {
		return n.compare(n.args[0].value(m), m)
	}
	if v := n.value(m); v.kind == boolean {
		return truthOf(v.n == 1)
	}
	return unknown
}

// compare evaluates a predicate, given the value of its first operand.
func (n *node) compare(v value, m *Message) truth {
	switch n.op {
	case opIsNull:
		return truthOf(v.kind == null)
	case opLike:
		if v.kind != text {
			return unknown
		}
		if most := n.pattern.mostRead(len(v.s)); !m.mayRead(most, n.pattern.work(most)) {
			return unknown
		}
		matches, read := n.pattern.matches(v.s)
		m.work += n.pattern.work(read)
		return truthOf(matches)
	case opIn:
		return isIn(v, n.args[1:])
	case opBetween:
		return min(compare(opGreaterOrEqual, v, n.args[1].value(m)), compare(opLessOrEqual, v, n.args[2].value(m)))
	case opNotBetween:
		return max(compare(opLess, v, n.args[1].value(m)), compare(opGreater, v, n.args[2].value(m)))
	}
	w := n.args[1].value(m)
	if shorter := min(len(v.s), len(w.s)); shorter > int(equalityWork)*bytesPerNanosecond {
		// m.work estimates the processor time that selectors spend on the message. Selector.fixedWork allows a constant time for
		// a comparison (equalityWork). Long strings take more, so add time in proportion to their length.
		work := time.Duration(shorter / bytesPerNanosecond)
		if !m.mayRead(shorter, work) {
			return unknown
		}
		m.work += work
	}
	return compare(n.op, v, w)
}

// isIn evaluates IN. The result is unknown if no literal in the list has v's type, so that NOT IN ('a') does not select a number.
// JMS defines IN only for strings, and the JMS compatibility test suite (TCK) requires this result.
func isIn(v value, list []node) truth {
	result := unknown
	for i := range list {
		literal := &list[i].literal
		if !v.kind.comparableTo(literal.kind) {
			continue
		}
		if compare(opEqual, v, *literal) == yes {
			return yes
		}
		result = no
	}
	return result
}

// value evaluates n as an operand. A condition yields a boolean, or null if the condition is unknown.
func (n *node) value(m *Message) value {
	switch n.op {
	case opLiteral:
		return n.literal
	case opProperty:
		return m.property(m.names[n.slot])
	case opField:
		return m.field(n.field)
	case opNegate:
		return calculate(opSubtract, ofInt(0), n.args[0].value(m))
	case opArithmetic:
		v := n.args[0].value(m)
		for i := 1; i < len(n.args); i++ {
			v = calculate(n.args[i].join, v, n.args[i].value(m))
		}
		return v
	}
	if t := n.truth(m); t != unknown {
		return ofBool(t == yes)
	}
	return value{}
}

// kind returns n's static type, or null if the type depends on the message.
func (n *node) kind() kind {
	switch {
	case n.op == opLiteral:
		return n.literal.kind
	case n.op.condition():
		return boolean
	case n.op == opProperty || n.op == opField:
		return null
	}
	return inexact
}
