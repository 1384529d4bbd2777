package selector

import (
	"fmt"
	"slices"
	"unicode/utf8"
)

// parser is a recursive descent parser. The operators, from lowest to highest precedence, are:
//
//	OR   AND   NOT   = <> < <= > >= IS IN BETWEEN LIKE   + -   * / %   unary + -
type parser struct {
	lexer
	tok   token
	depth int
	names []string
}

func (p *parser) selector() node {
	if len(p.text) > MaxLength {
		p.err = fmt.Errorf("selector: %d bytes is too long, maximum is %d", len(p.text), MaxLength)
	} else if !utf8.ValidString(p.text) {
		p.err = fmt.Errorf("selector: the text is not UTF-8")
	}
	p.advance()
	if p.tok.kind == tokenEnd {
		return node{literal: ofBool(true)}
	}
	start := p.tok
	n := p.condition()
	if p.tok.kind != tokenEnd {
		p.expected("an operator or the end")
	}
	p.requireKind(boolean, start, n)
	return n
}

func (p *parser) advance() { p.tok = p.token() }

// accept consumes the current token if it is the given operator or keyword.
func (p *parser) accept(sign string) bool {
	if p.tok.kind != tokenOperator || p.tok.value != sign {
		return false
	}
	p.advance()
	return true
}

func (p *parser) expect(sign, where string) {
	if !p.accept(sign) {
		p.expected(sign + " " + where)
	}
}

func (p *parser) expected(what string) { p.fail(p.tok.offset, "expected %s, found %v", what, p.tok) }

// fail records an error and ends the token stream.
func (p *parser) fail(at int, format string, args ...any) {
	p.lexer.fail(at, format, args...)
	p.tok = token{offset: len(p.text)}
}

// nested runs a parsing function one nesting level deeper, or records an error if that would exceed MaxNesting.
func (p *parser) nested(read func() node) node {
	if p.depth == MaxNesting {
		p.fail(p.tok.offset, "nested deeper than %d", MaxNesting)
		return node{}
	}
	p.depth++
	defer func() { p.depth-- }()
	return read()
}

func (p *parser) condition() node { return p.conditions("OR", opOr, p.conjunction) }

func (p *parser) conjunction() node { return p.conditions("AND", opAnd, p.negation) }

func (p *parser) conditions(sign string, o op, read func() node) node {
	start := p.tok
	n := read()
	if p.tok.kind != tokenOperator || p.tok.value != sign {
		return n
	}
	p.requireKind(boolean, start, n)
	all := node{op: o, args: []node{n}}
	for p.accept(sign) {
		start = p.tok
		n = read()
		p.requireKind(boolean, start, n)
		all.args = append(all.args, n)
	}
	return all
}

func (p *parser) negation() node {
	if !p.accept("NOT") {
		return p.comparison()
	}
	start := p.tok
	n := p.nested(p.negation)
	p.requireKind(boolean, start, n)
	return node{op: opNot, args: []node{n}}
}

var comparisons = map[string]op{
	"=": opEqual, "<>": opUnequal, "<": opLess, "<=": opLessOrEqual, ">": opGreater, ">=": opGreaterOrEqual,
}

func (p *parser) comparison() node {
	start := p.tok
	left := p.sum()
	if p.tok.kind != tokenOperator {
		return left
	}
	if o, ok := comparisons[p.tok.value]; ok {
		return p.compared(o, start, left)
	}
	if p.accept("IS") {
		return p.isNull(left)
	}
	not := p.accept("NOT")
	n := left
	switch {
	case p.accept("BETWEEN"):
		return p.between(not, start, left)
	case p.accept("IN"):
		n = p.in(left)
	case p.accept("LIKE"):
		p.requireKind(text, start, left)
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
	sign := p.tok
	p.advance()
	other := p.tok
	right := p.sum()
	if o != opEqual && o != opUnequal {
		p.requireKind(exact, start, left)
		p.requireKind(exact, other, right)
	} else if a, b := left.kind(), right.kind(); a != null && b != null && !a.comparableTo(b) {
		p.fail(sign.offset, "%s and %s are never equal%s", a.name(), b.name(), hint(&left, &right))
	}
	return node{op: o, args: []node{left, right}}
}

func (p *parser) isNull(left node) node {
	not := p.accept("NOT")
	p.expect("NULL", "after IS")
	n := node{op: opIsNull, args: []node{left}}
	if not {
		return node{op: opNot, args: []node{n}}
	}
	return n
}

func (p *parser) between(not bool, start token, left node) node {
	p.requireKind(exact, start, left)
	n := node{op: opBetween, args: []node{left}}
	if not {
		n.op = opNotBetween
	}
	n.args = append(n.args, p.number())
	p.expect("AND", "after BETWEEN and the lower limit")
	n.args = append(n.args, p.number())
	return n
}

func (p *parser) number() node {
	start := p.tok
	n := p.sum()
	p.requireKind(exact, start, n)
	return n
}

func (p *parser) in(left node) node {
	n := node{op: opIn, args: []node{left}}
	p.expect("(", "after IN")
	for {
		start := p.tok
		item := p.signed()
		if item.op != opLiteral {
			p.fail(start.offset, "expected a string or a number in the list after IN, found %v", start)
		}
		n.args = append(n.args, item)
		if !p.accept(",") {
			break
		}
	}
	p.expect(")", "or a comma in the list after IN")
	return n
}

func (p *parser) like(left node) node {
	tok := p.tok
	if tok.kind != tokenText {
		p.expected("a pattern in single quotes after LIKE")
		return node{}
	}
	p.advance()
	escape := rune(-1) // no escape character: -1 equals no rune
	if p.accept("ESCAPE") {
		escape = p.escape()
	}
	pattern, ok := parsePattern(tok.value, escape)
	if !ok {
		p.fail(tok.offset, "the pattern ends with its escape character %c: expected a character after it", escape)
	}
	return node{op: opLike, pattern: pattern, args: []node{left}}
}

func (p *parser) escape() rune {
	c, size := utf8.DecodeRuneInString(p.tok.value)
	if p.tok.kind != tokenText || size != len(p.tok.value) || size == 0 || c == '%' || c == '_' {
		p.expected("one character in single quotes after ESCAPE, other than % and _")
	}
	p.advance()
	return c
}

var (
	sums     = map[string]op{"+": opAdd, "-": opSubtract}
	products = map[string]op{"*": opMultiply, "/": opDivide, "%": opRemainder}
)

func (p *parser) sum() node { return p.arithmetic(p.product, sums) }

func (p *parser) product() node { return p.arithmetic(p.signed, products) }

func (p *parser) arithmetic(read func() node, operators map[string]op) node {
	start := p.tok
	n := read()
	if p.tok.kind != tokenOperator || operators[p.tok.value] == 0 {
		return n
	}
	p.requireKind(exact, start, n)
	all := node{op: opArithmetic, args: []node{n}}
	for p.tok.kind == tokenOperator && operators[p.tok.value] != 0 {
		join := operators[p.tok.value]
		p.advance()
		start = p.tok
		n = read()
		p.requireKind(exact, start, n)
		n.join = join
		all.args = append(all.args, n)
	}
	return all
}

func (p *parser) signed() node {
	minus := p.accept("-")
	if !minus && !p.accept("+") {
		return p.operand(false)
	}
	if p.tok.kind == tokenNumber {
		return p.operand(minus)
	}
	start := p.tok
	n := p.nested(p.signed)
	p.requireKind(exact, start, n)
	if minus {
		return node{op: opNegate, args: []node{n}}
	}
	return n
}

func (p *parser) operand(negative bool) node {
	t := p.tok
	switch {
	case p.accept("("):
		n := p.nested(p.condition)
		p.expect(")", "to close the (")
		return n
	case p.accept("TRUE"):
		return node{literal: ofBool(true)}
	case p.accept("FALSE"):
		return node{literal: ofBool(false)}
	case t.kind == tokenText:
		p.advance()
		return node{literal: ofText([]byte(t.value))}
	case t.kind == tokenNumber:
		p.advance()
		n, err := parseNumber(t.value, negative)
		if err != nil {
			p.fail(t.offset, "%s", numberError(t.value, err))
		}
		return node{literal: n}
	case t.kind == tokenName:
		p.advance()
		return p.name(t)
	case t.kind == tokenOperator && t.value == "NULL":
		p.fail(t.offset, "cannot compare with NULL: use IS NULL or IS NOT NULL")
	case t.kind == tokenOperator && keywords[t.value]:
		p.fail(t.offset, "expected a name or a value, found the keyword %s: put a property of this name in double quotes", t.value)
	}
	p.expected("a name or a value")
	return node{}
}

func (p *parser) name(t token) node {
	if f, ok := fieldNames[t.value]; ok {
		return node{op: opField, field: f}
	}
	if reserved(t.value) {
		p.fail(t.offset, "%s is not a message field", abbreviate(t.value))
	}
	slot := slices.Index(p.names, t.value)
	if slot < 0 {
		slot = len(p.names)
		p.names = append(p.names, t.value)
	}
	if slot == MaxNames {
		p.fail(t.offset, "more than %d different application properties", MaxNames)
	}
	return node{op: opProperty, slot: uint8(slot)}
}

// requireKind is the parser's type check. It records an error if n's type is known at parse time and is incompatible with k. To
// require any number, pass the integer kind, exact.
func (p *parser) requireKind(k kind, start token, n node) {
	if is := n.kind(); is != null && !is.comparableTo(k) {
		p.fail(start.offset, "expected %s, found %s%s", k.name(), is.name(), hint(&n))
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

// hint returns advice for the most common mistake, an unquoted name that contains a hyphen.
func hint(nodes ...*node) string {
	for _, n := range nodes {
		if n.op == opArithmetic && slices.ContainsFunc(n.args, func(a node) bool { return a.join == opSubtract }) {
			return ` (put a name that contains "-" in double quotes: "event-type")`
		}
	}
	return ""
}
