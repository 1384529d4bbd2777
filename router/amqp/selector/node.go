package selector

// truth is the logic of SQL. It is ordered: AND is the least of its operands, OR the greatest, NOT the opposite.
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
	opLiteral    op = iota // literal
	opProperty             // the application property of this slot
	opField                // a field of the message
	opArithmetic           // args, each joined to those before it
	opNegate

	opOr // the first condition
	opAnd
	opNot
	opIsNull
	opIn      // the first of args is one of the others
	opBetween // the first of args lies between the others
	opOutside // or does not
	opLike
	opEqual
	opUnequal
	opLess
	opLessOrEqual
	opGreater
	opGreaterOrEqual // the last condition

	opAdd // joins an operand to those before it
	opSubtract
	opMultiply
	opDivide
)

func (o op) condition() bool { return opOr <= o && o <= opGreaterOrEqual }

// node is a part of a selector. Chains of one rank (a AND b AND c, a + b - c) are one node, so only what is written nested is nested.
type node struct {
	op      op
	join    op // in opArithmetic: what joins it to the operands before it
	slot    uint8
	field   field
	literal value
	pattern pattern
	args    []node
}

// truth is what a condition comes to. A value is one if it is a boolean.
func (n *node) truth(m *message) truth {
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

// compare is a condition on its first operand.
func (n *node) compare(v value, m *message) truth {
	switch n.op {
	case opIsNull:
		return truthOf(v.kind == null)
	case opLike:
		if v.kind != text {
			return unknown
		}
		return truthOf(n.pattern.matches(v.s, &m.steps))
	case opIn:
		t := no
		for i := 1; i < len(n.args) && t != yes; i++ {
			t = max(t, compare(opEqual, v, n.args[i].literal))
		}
		return t
	case opBetween:
		return min(compare(opGreaterOrEqual, v, n.args[1].value(m)), compare(opLessOrEqual, v, n.args[2].value(m)))
	case opOutside:
		return max(compare(opLess, v, n.args[1].value(m)), compare(opGreater, v, n.args[2].value(m)))
	}
	return compare(n.op, v, n.args[1].value(m))
}

// value is what an operand comes to. A condition is a boolean, or null.
func (n *node) value(m *message) value {
	switch n.op {
	case opLiteral:
		return n.literal
	case opProperty:
		return m.property(n.slot)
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

// kind is what an operand is whatever the message has; null if that depends on it.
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
