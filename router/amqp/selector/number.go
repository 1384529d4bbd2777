package selector

import (
	"errors"
	"strconv"
	"strings"
)

func digit(s string, at int) bool { return at < len(s) && '0' <= s[at] && s[at] <= '9' }

func startsNumber(s string) bool { return digit(s, 0) || (s[0] == '.' && digit(s, 1)) }

// numberLength returns the length of the numeric literal at the start of s. The length includes adjacent letters, so that 10abc
// is rejected rather than read as two tokens.
func numberLength(s string) int {
	hex := strings.HasPrefix(s, "0x") || strings.HasPrefix(s, "0X")
	for i := range len(s) {
		c := s[i]
		exponent := i > 0 && !hex && (s[i-1] == 'e' || s[i-1] == 'E') && (c == '+' || c == '-')
		if !digit(s, i) && (c|0x20 < 'a' || c|0x20 > 'z') && c != '.' && c != '_' && !exponent {
			return i
		}
	}
	return len(s)
}

// parseNumber parses a Java numeric literal: 10, 012, 0xA, 0b1010, 1_000, 10L, 1.5, .5, 1e3, 1.5f.
func parseNumber(s string, negative bool) (value, error) {
	s = strings.ToLower(s)
	hasBasePrefix := strings.HasPrefix(s, "0x") || strings.HasPrefix(s, "0b")
	if !hasBasePrefix && strings.ContainsAny(s, ".efd") {
		x, err := strconv.ParseFloat(strings.TrimSuffix(strings.TrimSuffix(s, "f"), "d"), 64)
		if negative {
			x = -x
		}
		return value{kind: inexact, x: x, isSingle: strings.HasSuffix(s, "f")}, err
	}
	s = strings.TrimSuffix(s, "l")
	if hasBasePrefix { // parsed as unsigned, because as in Java such a literal may set the sign bit
		x, err := strconv.ParseUint(s, 0, 64)
		if negative {
			x = -x
		}
		return ofInt(int64(x)), err
	}
	if negative {
		s = "-" + s
	}
	x, err := strconv.ParseInt(s, 0, 64)
	return ofInt(x), err
}

// numberError describes an invalid numeric literal.
func numberError(s string, err error) string {
	s = abbreviate(s)
	switch {
	case errors.Is(err, strconv.ErrRange):
		return s + " is out of range: numbers have 64 bits"
	case s[0] == '0' && digit(s, 1):
		return s + " is not a valid number: a leading 0 makes it octal"
	}
	return s + " is not a valid number; put names that begin with a digit in double quotes"
}
