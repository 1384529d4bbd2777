package selector

import (
	"fmt"
	"slices"
	"unicode/utf8"
)

// parser goes down the ranks of operators, which are, from the last to the first:
//
//	OR   AND   NOT   = <> < <= > >= IS IN BETWEEN LIKE   + -   * /   signs
type parser struct {
	lexer
	now   token
	depth int
	names []string
}

func (p *parser) selector() node {
	if len(p.text) > MaxLength {
		p.err = fmt.Errorf("selector: %d bytes are too long: at most %d", len(p.text), MaxLength)
	} else if !utf8.ValidString(p.text) {
		p.err = fmt.Errorf("selector: the text is not UTF-8")
	}
	p.advance()
	if p.now.kind == tokenEnd {
		return node{literal: ofBool(true)}
	}
	start := p.now
	n := p.condition()
	if p.now.kind != tokenEnd {
		p.expected("an operator or the end")
	}
	p.want(boolean, start, n)
	return n
}

func (p *parser) advance() { p.now = p.token() }

// take goes on if this is what comes.
func (p *parser) take(sign string) bool {
	if p.now.kind != tokenSign || p.now.value != sign {
		return false
	}
	p.advance()
	return true
}

func (p *parser) expect(sign, where string) {
	if !p.take(sign) {
		p.expected(sign + " " + where)
	}
}

func (p *parser) expected(what string) { p.fail(p.now.at, "expected %s, found %v", what, p.now) }

// fail ends the parsing: there are no further tokens.
func (p *parser) fail(at int, format string, args ...any) {
	p.lexer.fail(at, format, args...)
	p.now = token{at: len(p.text)}
}

// nested reads what lies inside something.
func (p *parser) nested(read func() node) node {
	if p.depth == MaxNesting {
		p.fail(p.now.at, "nested deeper than %d", MaxNesting)
		return node{}
	}
	p.depth++
	defer func() { p.depth-- }()
	return read()
}

func (p *parser) condition() node { return p.conditions("OR", opOr, p.allOf) }

func (p *parser) allOf() node { return p.conditions("AND", opAnd, p.negation) }

func (p *parser) conditions(sign string, o op, read func() node) node {
	start := p.now
	n := read()
	if p.now.kind != tokenSign || p.now.value != sign {
		return n
	}
	p.want(boolean, start, n)
	all := node{op: o, args: []node{n}}
	for p.take(sign) {
		start = p.now
		n = read()
		p.want(boolean, start, n)
		all.args = append(all.args, n)
	}
	return all
}

func (p *parser) negation() node {
	if !p.take("NOT") {
		return p.comparison()
	}
	start := p.now
	n := p.nested(p.negation)
	p.want(boolean, start, n)
	return node{op: opNot, args: []node{n}}
}

var comparisons = map[string]op{
	"=": opEqual, "<>": opUnequal, "<": opLess, "<=": opLessOrEqual, ">": opGreater, ">=": opGreaterOrEqual,
}

func (p *parser) comparison() node {
	start := p.now
	left := p.sum()
	if p.now.kind != tokenSign {
		return left
	}
	if o, ok := comparisons[p.now.value]; ok {
		return p.compared(o, start, left)
	}
	if p.take("IS") {
		return p.isNull(left)
	}
	not := p.take("NOT")
	n := left
	switch {
	case p.take("BETWEEN"):
		return p.between(not, start, left)
	case p.take("IN"):
		n = p.in(left)
	case p.take("LIKE"):
		p.want(text, start, left)
		n = p.like(left)
	case not:
		p.expected("BETWEEN, IN or LIKE after NOT")
	}
	if not {
		return node{op: opNot, args: []node{n}}
	}
	return n
}

func (p *parser) compared(o op, start token, left node) node {
	sign := p.now
	p.advance()
	other := p.now
	right := p.sum()
	if o != opEqual && o != opUnequal {
		p.want(exact, start, left)
		p.want(exact, other, right)
	} else if a, b := left.kind(), right.kind(); a != null && b != null && !a.like(b) {
		p.fail(sign.at, "%s and %s are never equal%s", a.name(), b.name(), hint(&left, &right))
	}
	return node{op: o, args: []node{left, right}}
}

func (p *parser) isNull(left node) node {
	not := p.take("NOT")
	p.expect("NULL", "after IS")
	n := node{op: opIsNull, args: []node{left}}
	if not {
		return node{op: opNot, args: []node{n}}
	}
	return n
}

func (p *parser) between(not bool, start token, left node) node {
	p.want(exact, start, left)
	n := node{op: opBetween, args: []node{left}}
	if not {
		n.op = opOutside
	}
	n.args = append(n.args, p.number())
	p.expect("AND", "after BETWEEN and the lower limit")
	n.args = append(n.args, p.number())
	return n
}

func (p *parser) number() node {
	start := p.now
	n := p.sum()
	p.want(exact, start, n)
	return n
}

func (p *parser) in(left node) node {
	n := node{op: opIn, args: []node{left}}
	p.expect("(", "after IN")
	for {
		start := p.now
		item := p.signed()
		if item.op != opLiteral {
			p.fail(start.at, "expected a string or a number in the list after IN, found %v", start)
		}
		n.args = append(n.args, item)
		if !p.take(",") {
			break
		}
	}
	p.expect(")", "or a comma in the list after IN")
	return n
}

func (p *parser) like(left node) node {
	written := p.now
	if written.kind != tokenText {
		p.expected("a pattern in single quotes after LIKE")
		return node{}
	}
	p.advance()
	escape := rune(-1) // is in no pattern
	if p.take("ESCAPE") {
		escape = p.escape()
	}
	pattern, ok := parsePattern(written.value, escape)
	if !ok {
		p.fail(written.at, "the pattern ends with its escape character %c: expected a character behind it", escape)
	}
	return node{op: opLike, pattern: pattern, args: []node{left}}
}

func (p *parser) escape() rune {
	c, size := utf8.DecodeRuneInString(p.now.value)
	if p.now.kind != tokenText || size != len(p.now.value) || size == 0 || c == '%' || c == '_' {
		p.expected("one character in single quotes after ESCAPE, other than % and _")
	}
	p.advance()
	return c
}

var (
	sums     = map[string]op{"+": opAdd, "-": opSubtract}
	products = map[string]op{"*": opMultiply, "/": opDivide}
)

func (p *parser) sum() node { return p.arithmetic(p.product, sums) }

func (p *parser) product() node { return p.arithmetic(p.signed, products) }

func (p *parser) arithmetic(read func() node, joins map[string]op) node {
	start := p.now
	n := read()
	if p.now.kind != tokenSign || joins[p.now.value] == 0 {
		return n
	}
	p.want(exact, start, n)
	all := node{op: opArithmetic, args: []node{n}}
	for p.now.kind == tokenSign && joins[p.now.value] != 0 {
		join := joins[p.now.value]
		p.advance()
		start = p.now
		n = read()
		p.want(exact, start, n)
		n.join = join
		all.args = append(all.args, n)
	}
	return all
}

func (p *parser) signed() node {
	minus := p.take("-")
	if !minus && !p.take("+") {
		return p.operand(false)
	}
	if p.now.kind == tokenNumber {
		return p.operand(minus)
	}
	start := p.now
	n := p.nested(p.signed)
	p.want(exact, start, n)
	if minus {
		return node{op: opNegate, args: []node{n}}
	}
	return n
}

func (p *parser) operand(negative bool) node {
	t := p.now
	switch {
	case p.take("("):
		n := p.nested(p.condition)
		p.expect(")", "for the ( before")
		return n
	case p.take("TRUE"):
		return node{literal: ofBool(true)}
	case p.take("FALSE"):
		return node{literal: ofBool(false)}
	case t.kind == tokenText:
		p.advance()
		return node{literal: ofText([]byte(t.value))}
	case t.kind == tokenNumber:
		p.advance()
		n, err := parseNumber(t.value, negative)
		if err != nil {
			p.fail(t.at, "%s", numberError(t.value, err))
		}
		return node{literal: n}
	case t.kind == tokenName:
		p.advance()
		return p.name(t)
	case t.kind == tokenSign && t.value == "NULL":
		p.fail(t.at, "nothing equals NULL: ask with IS NULL or IS NOT NULL")
	case t.kind == tokenSign && keywords[t.value]:
		p.fail(t.at, "expected a name or a value, found the keyword %s: a property of this name is written in double quotes", t.value)
	}
	p.expected("a name or a value")
	return node{}
}

func (p *parser) name(t token) node {
	if f, ok := names[t.value]; ok {
		return node{op: opField, field: f}
	}
	if reserved(t.value) {
		p.fail(t.at, "%s is no field of a message", short(t.value))
	}
	slot := slices.Index(p.names, t.value)
	if slot < 0 {
		slot = len(p.names)
		p.names = append(p.names, t.value)
	}
	if slot == MaxNames {
		p.fail(t.at, "more than %d different application properties", MaxNames)
	}
	return node{op: opProperty, slot: uint8(slot)}
}

// want refuses an operand that can't be of this kind, whatever the message.
func (p *parser) want(k kind, start token, n node) {
	if is := n.kind(); is != null && !is.like(k) {
		p.fail(start.at, "expected %s, found %s%s", k.name(), is.name(), hint(&n))
	}
}

func (k kind) name() string {
	switch {
	case k == boolean:
		return "a condition"
	case k == text:
		return "a string"
	}
	return "a number"
}

// hint is for the commonest mistake.
func hint(nodes ...*node) string {
	for _, n := range nodes {
		if n.op == opArithmetic && slices.ContainsFunc(n.args, func(a node) bool { return a.join == opSubtract }) {
			return ` (a name with "-" in it is written in double quotes: "event-type")`
		}
	}
	return ""
}
