package selector

import (
	"bytes"
	"math"
	"math/bits"
	"unicode/utf8"

	"github.com/posthouse/posthouse/router/amqp"
)

type kind uint8

const (
	null    kind = iota // absent or unknown
	boolean             // true or false, as 1 or 0 in value.n
	exact               // an integer, in value.n
	inexact             // a floating-point number, in value.x
	text                // a string, in value.s
	other               // present but not comparable
)

// value is the result of evaluating an operand.
type value struct {
	kind     kind
	isSingle bool // x is a float, not a double; see promote
	n        int64
	x        float64
	s        []byte // may alias the payload or the selector
}

func ofInt(n int64) value     { return value{kind: exact, n: n} }
func ofFloat(x float64) value { return value{kind: inexact, x: x} }
func ofText(s []byte) value   { return value{kind: text, s: s} }

func ofBool(is bool) value {
	if is {
		return value{kind: boolean, n: 1}
	}
	return value{kind: boolean}
}

func (k kind) number() bool { return k == exact || k == inexact }

// comparableTo reports whether values of the two kinds can be compared.
func (k kind) comparableTo(l kind) bool { return (k == l && k != other) || (k.number() && l.number()) }

func (v *value) float() float64 {
	if v.kind == exact {
		return float64(v.n)
	}
	return v.x
}

// promote converts two numbers to their common floating-point type, as Java does: float if one is a float and neither is a
// double, and otherwise double. Unlike in Java, a literal such as 0.1f is rounded only here, so it also equals the double 0.1.
func promote(a, b value) (x, y float64, isSingle bool) {
	hasDouble := (a.kind == inexact && !a.isSingle) || (b.kind == inexact && !b.isSingle)
	if hasDouble {
		return a.float(), b.float(), false
	}
	return float64(float32(a.float())), float64(float32(b.float())), true
}

// decodeValue converts the encoded AMQP value at the start of r. Timestamps become integers, unsigned integers too large for
// int64 become doubles, and UUIDs and chars become strings.
func decodeValue(r amqp.Raw) value {
	if r.IsNull() {
		return value{}
	}
	if s, ok := r.Text(); ok {
		return ofText(s)
	}
	if n, ok := r.Int64(); ok {
		return ofInt(n)
	}
	if is, ok := r.Bool(); ok {
		return ofBool(is)
	}
	if x, ok := r.Float64(); ok {
		return value{kind: inexact, x: x, isSingle: r.IsFloat32()}
	}
	if ms, ok := r.Timestamp(); ok {
		return ofInt(ms)
	}
	if n, ok := r.Uint64(); ok {
		return ofFloat(float64(n))
	}
	if id, ok := r.UUID(); ok {
		return ofText([]byte(id.String()))
	}
	if c, ok := r.Char(); ok {
		return ofText(utf8.AppendRune(nil, rune(c)))
	}
	return value{kind: other}
}

// compare applies a comparison operator according to JMS 2.0, 3.8.1.1.
func compare(o op, a, b value) truth {
	switch {
	case a.kind == null || b.kind == null:
		return unknown
	case !a.kind.comparableTo(b.kind):
		return no
	case a.kind == exact && b.kind == exact:
		return compareNumbers(o, a.n, b.n)
	case a.kind.number():
		x, y, _ := promote(a, b)
		return compareNumbers(o, x, y)
	}
	// Strings and booleans support only = and <>.
	if o != opEqual && o != opUnequal {
		return no
	}
	equal := a.n == b.n && bytes.Equal(a.s, b.s)
	return truthOf(equal == (o == opEqual))
}

func compareNumbers[N int64 | float64](o op, a, b N) truth {
	is := false
	switch o {
	case opEqual:
		is = a == b
	case opUnequal:
		is = a != b
	case opLess:
		is = a < b
	case opLessOrEqual:
		is = a <= b
	case opGreater:
		is = a > b
	case opGreaterOrEqual:
		is = a >= b
	}
	return truthOf(is)
}

// calculate applies an arithmetic operator. The result is null for non-numeric operands and for integer division or
// remainder by zero.
func calculate(o op, a, b value) value {
	switch {
	case !a.kind.number() || !b.kind.number():
		return value{}
	case a.kind == exact && b.kind == exact:
		return calculateInt(o, a.n, b.n)
	}
	x, y, isSingle := promote(a, b)
	result := calculateFloat(o, x, y)
	if isSingle {
		result = float64(float32(result))
	}
	return value{kind: inexact, x: result, isSingle: isSingle}
}

func calculateFloat(o op, x, y float64) float64 {
	switch o {
	case opAdd:
		return x + y
	case opSubtract:
		return x - y
	case opMultiply:
		return x * y
	case opRemainder:
		return remainder(x, y)
	}
	return x / y
}

func calculateInt(o op, a, b int64) value {
	switch {
	case o == opAdd:
		return ofInt(a + b)
	case o == opSubtract:
		return ofInt(a - b)
	case o == opMultiply:
		return ofInt(a * b)
	case b == 0:
		return value{}
	case o == opRemainder:
		return ofInt(a % b)
	}
	return ofInt(a / b)
}

// remainder returns the same result as math.Mod(x, y), which is Java's x % y, but in bounded time. math.Mod loops up to once for
// each power of two between y and x, so a publisher could choose operands that take tens of microseconds. remainder covers 63
// powers of two in each step, and takes at most 34 steps.
func remainder(x, y float64) float64 {
	needsDivision := math.Abs(x) >= math.Abs(y) && y != 0 && !math.IsInf(x, 0)
	if !needsDivision {
		return math.Mod(x, y) // returns x or NaN without looping
	}
	rest, xExponent := splitFloat(x)
	divisor, yExponent := splitFloat(y)
	rest %= divisor
	for left := xExponent - yExponent; left > 0; left -= 63 {
		high, low := bits.Mul64(rest, 1<<min(left, 63))
		_, rest = bits.Div64(high, low, divisor)
	}
	return math.Copysign(math.Ldexp(float64(rest), yExponent), x)
}

// splitFloat returns the 53-bit integer mantissa and the exponent for which |x| = mantissa * 2^exponent.
func splitFloat(x float64) (mantissa uint64, exponent int) {
	fraction, exponent := math.Frexp(math.Abs(x))
	return uint64(fraction * (1 << 53)), exponent - 53
}
