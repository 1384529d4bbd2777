package amqp

import (
	"time"
	"uuid"
)

// Symbol is an AMQP symbol: a 7-bit ASCII string from a constrained domain.
type Symbol string

// UUID is an AMQP uuid (RFC 4122), in network byte order.
type UUID [16]byte

// String returns the canonical hyphenated form.
func (u UUID) String() string { return uuid.UUID(u).String() }

// Char is an AMQP char: one Unicode code point.
type Char rune

// Decimal32, Decimal64 and Decimal128 are IEEE 754-2008 decimals in their wire form. The package provides no arithmetic
// for them.
type (
	Decimal32  [4]byte
	Decimal64  [8]byte
	Decimal128 [16]byte
)

// Described is a value with a descriptor, which is a uint64 or a Symbol. The specification reserves other descriptor types, but
// this package preserves them. A Described with a nil Descriptor encodes as the plain Value.
type Described struct {
	Descriptor any
	Value      any
}

// Is reports whether the descriptor equals code or name. A zero code or an empty name matches nothing.
func (d Described) Is(code uint64, name Symbol) bool {
	switch v := d.Descriptor.(type) {
	case uint64:
		return code != 0 && v == code
	case Symbol:
		return name != "" && v == name
	}
	return false
}

// Map is an AMQP map. It is ordered, and its keys may have any type.
type Map []MapEntry

// MapEntry is a key-value pair of a [Map].
type MapEntry struct {
	Key   any
	Value any
}

// Get returns the value of the first entry whose key is a string or Symbol equal to key.
func (m Map) Get(key string) (any, bool) {
	for i := range m {
		switch k := m[i].Key.(type) {
		case string:
			if k == key {
				return m[i].Value, true
			}
		case Symbol:
			if string(k) == key {
				return m[i].Value, true
			}
		}
	}
	return nil, false
}

// Array is an AMQP array. All items must have the same type.
type Array struct {
	Items []any
	// Descriptors apply to every item, outermost first. They are stored once, instead of wrapping each item in [Described], so
	// that a traversal visits them once. Otherwise arrays nested in descriptors could make a traversal take exponential time.
	Descriptors []any
	// Constructor preserves the item type of an empty array, as the encoded descriptors and format code. The field is ignored if
	// there are items.
	Constructor []byte
}

// Optional holds a field for which absence means something different from every value. The zero value is absent.
type Optional[T any] struct {
	Value T
	Set   bool
}

// Some returns an Optional set to v.
func Some[T any](v T) Optional[T] { return Optional[T]{Value: v, Set: true} }

// Or returns the value if it is set, and def otherwise.
func (o Optional[T]) Or(def T) T {
	if o.Set {
		return o.Value
	}
	return def
}

// Timestamp converts an AMQP timestamp, in milliseconds since the Unix epoch, to a UTC time.
func Timestamp(ms int64) time.Time { return time.UnixMilli(ms).UTC() }
