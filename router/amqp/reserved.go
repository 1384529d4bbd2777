package amqp

import (
	"maps"
	"strings"
)

// ReservedPrefix starts the keys of the annotations that only the server may add, such as gaps and dead-letter details.
const ReservedPrefix = "x-opt-posthouse-"

// WithoutReserved returns a subscriber's outcome without the reserved annotations that it would add to the message (3.4.5).
func WithoutReserved(state DeliveryState) DeliveryState {
	m, ok := state.(Modified)
	if !ok || len(m.MessageAnnotations) == 0 {
		return state
	}
	m.MessageAnnotations = maps.Clone(m.MessageAnnotations)
	maps.DeleteFunc(m.MessageAnnotations, func(key Symbol, _ any) bool { return strings.HasPrefix(string(key), ReservedPrefix) })
	return m
}

// resemblesReservedKey reports whether a client could read key as a reserved one. Some ASCII decoders ignore the high bit.
func resemblesReservedKey(key []byte) bool {
	if len(key) < len(ReservedPrefix) {
		return false
	}
	for i := range len(ReservedPrefix) {
		if key[i]&0x7f != ReservedPrefix[i] {
			return false
		}
	}
	return true
}

// checkAnnotationKeyType fails unless code is that of text or of a fixed-width type. The specification allows only
// symbols and ulongs (3.2.10). Some clients convert the other types to text, which could then be a reserved key.
func (r *reader) checkAnnotationKeyType(code byte) {
	fixedWidth := code != fcDescribed && code < fcBinary8
	if !fixedWidth && typeOf[code] != typeText {
		r.fail(ErrCondDecodeError, "expected a symbol or ulong as key, found "+typeName(code))
	}
}

// checkAnnotationKey consumes a key in section x. It fails if the key is reserved and an [Edit] cannot remove it.
func (r *reader) checkAnnotationKey(x Section) {
	code := r.code()
	r.checkAnnotationKeyType(code)
	key := r.raw()
	if r.err != nil || typeOf[code] != typeText || !resemblesReservedKey(key[1+formats[code].width:]) {
		return
	}
	if _, valid := key.Text(); !valid || x == SectionFooter {
		r.reservedKey()
	}
}

func (r *reader) reservedKey() {
	r.fail(ErrCondDecodeError, "keys that start with "+ReservedPrefix+" are reserved for the server; use another key")
}
