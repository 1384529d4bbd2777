package amqp

import (
	"cmp"
	"fmt"
	"strings"
)

// Error is the AMQP error type (2.8.14), carried by detach, end, close and the rejected outcome. *Error implements the
// error interface.
type Error struct {
	Condition   Symbol
	Description string
	Info        map[Symbol]any
}

// Error returns the condition and the description.
func (e *Error) Error() string {
	if e.Description == "" {
		return string(e.Condition)
	}
	return string(e.Condition) + ": " + e.Description
}

// Errorf returns an Error with a formatted description.
func Errorf(condition Symbol, format string, args ...any) *Error {
	return &Error{Condition: condition, Description: fmt.Sprintf(format, args...)}
}

// DecodeError describes malformed input. Every error about an invalid encoding is a *DecodeError. [DecodeControl] and
// [Sections.Delay] return other errors for well-formed values that they cannot use.
type DecodeError struct {
	// Condition is the condition to send to the peer: ErrCondDecodeError for a violation of the type system,
	// ErrCondInvalidField for a field that is missing, mistyped or out of range, and ErrCondFramingError for a
	// malformed frame header or protocol header.
	Condition Symbol
	Type      string // the composite's name in the specification, such as "transfer"; may be empty
	Field     string // the field's name, such as "delivery-id"; may be empty
	Reason    string
}

// Error returns the type, field, reason and condition.
func (e *DecodeError) Error() string {
	return "amqp: " + e.description() + " (" + string(e.Condition) + ")"
}

func (e *DecodeError) description() string {
	if where := strings.Trim(e.Type+"."+e.Field, "."); where != "" {
		return where + ": " + e.Reason
	}
	return e.Reason
}

// AMQP converts e into an [Error] to send to the peer.
func (e *DecodeError) AMQP() *Error {
	return &Error{Condition: e.Condition, Description: e.description()}
}

func (e *Error) append(b []byte) []byte {
	w := begin(b, CodeError)
	w.mustSymbol(cmp.Or(e.Condition, ErrCondInternalError)) // the condition is mandatory
	w.string(e.Description)
	w.symbolMap(e.Info)
	return w.end()
}

func (f *fields) error(field string) *Error {
	if !f.has(field) {
		return nil
	}
	e := new(Error)
	g := f.composite(f.typ, CodeError)
	g.typ = "error"
	// The condition is mandatory, but Spring's client omits it when rejecting a message. So in a rejected outcome, default to
	// internal-error. A decoding error would close the connection and stop the consumer.
	e.Condition = ErrCondInternalError
	readsCondition := g.must
	if f.typ == "rejected" {
		readsCondition = g.has
	}
	if readsCondition("condition") {
		e.Condition = g.symbol()
	}
	e.Description = g.stringOr("description")
	e.Info = g.symbolMap("info")
	g.done(&f.reader)
	return e
}
