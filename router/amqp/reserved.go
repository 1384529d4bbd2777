package amqp

import (
	"maps"
	"strings"
)

// ReservedPrefix is the key prefix of the annotations that only the server may add, such as gap reports and dead-letter details.
const ReservedPrefix = "x-opt-posthouse-"

// WithoutReserved removes the annotations with ReservedPrefix from a subscriber's modified outcome. The annotations of that
// outcome are added to the message (3.4.5), so the subscriber could otherwise forge the server's annotations. Any other state is
// returned unchanged. The argument is not changed.
func WithoutReserved(state DeliveryState) DeliveryState {
	m, ok := state.(Modified)
	if !ok || len(m.MessageAnnotations) == 0 {
		return state
	}
	m.MessageAnnotations = maps.Clone(m.MessageAnnotations)
	maps.DeleteFunc(m.MessageAnnotations, func(key Symbol, _ any) bool { return strings.HasPrefix(string(key), ReservedPrefix) })
	return m
}

// resemblesReservedKey reports whether a client could read key as starting with ReservedPrefix. The comparison ignores the high
// bit of each byte, as some ASCII decoders do.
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

// checkAnnotationKeyType fails if an annotation key with this format code is a binary, list, map, array or described value. Some
// clients convert such a key to text, which could then start with ReservedPrefix. Strings and all fixed-width types are
// tolerated, although the specification allows only symbols and ulongs (3.2.10).
func (r *reader) checkAnnotationKeyType(code byte) {
	fixedWidth := code != fcDescribed && code < fcBinary8
	if !fixedWidth && typeOf[code] != typeText {
		r.fail(ErrCondDecodeError, "expected a symbol or ulong as key, found "+typeName(code))
	}
}

// checkAnnotationKey consumes an annotation key in section x. A key that resembles a reserved key is accepted only if an [Edit]
// can remove it later, so the key must be valid text and outside the footer.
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
