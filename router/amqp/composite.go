package amqp

// A fields value reads a composite, which is a described list of named fields, in order (AMQP 1.0, section 1.3). Its methods take
// the field name for error messages. Missing trailing fields read as null, and extra fields are ignored.
type fields struct {
	reader
	remaining int
}

// composite starts reading a composite, which must have the given descriptor.
func (r *reader) composite(typ string, code uint64) fields {
	r.typ = typ
	if c := r.descriptor(); c != code && r.err == nil {
		r.fail(ErrCondDecodeError, "unexpected descriptor")
	}
	return r.fields(typ)
}

// fields starts reading a composite whose descriptor has been consumed.
func (r *reader) fields(typ string) fields {
	outer, field := r.typ, r.field
	r.typ = typ
	r.field = ""
	items, n := r.list()
	r.typ = outer
	r.field = field
	return fields{reader: reader{b: items, err: r.err, typ: typ, zeroWidth: r.zeroWidth}, remaining: n}
}

// done skips any remaining fields and propagates f's error to the parent reader r.
func (f *fields) done(r *reader) {
	f.field = ""
	for f.remaining > 0 && f.err == nil {
		f.remaining--
		f.skip(0)
	}
	if len(f.b) > 0 {
		f.fail(ErrCondDecodeError, "trailing bytes after the last field")
	}
	r.adopt(&f.reader)
}

// has advances to the next field, and reports whether the field is present and not null. If so, the caller must consume the
// field's value.
func (f *fields) has(field string) bool {
	f.field = field
	if f.remaining == 0 || f.err != nil {
		return false
	}
	f.remaining--
	if f.code() == fcNull {
		f.b = f.b[1:]
		return false
	}
	return f.err == nil
}

// must is like fields.has, but fails if the field is absent.
func (f *fields) must(field string) bool {
	if f.has(field) {
		return true
	}
	f.invalid("mandatory field is missing")
	return false
}

func (f *fields) optBool(field string) Optional[bool] {
	if !f.has(field) {
		return Optional[bool]{}
	}
	return Some(f.bool())
}

func (f *fields) flag(field string) bool { return f.has(field) && f.bool() }

func (f *fields) mustUint(field string) uint32 {
	if !f.must(field) {
		return 0
	}
	return f.uint()
}

func (f *fields) uintOr(field string, def uint32) uint32 {
	if !f.has(field) {
		return def
	}
	return f.uint()
}

func (f *fields) optUint(field string) Optional[uint32] {
	if !f.has(field) {
		return Optional[uint32]{}
	}
	return Some(f.uint())
}

func (f *fields) ulongOr(field string, def uint64) uint64 {
	if !f.has(field) {
		return def
	}
	return f.ulong()
}

func (f *fields) stringOr(field string) string {
	if !f.has(field) {
		return ""
	}
	return f.string()
}

func (f *fields) symbolOr(field string, def Symbol) Symbol {
	if !f.has(field) {
		return def
	}
	return f.symbol()
}

func (f *fields) optTimestamp(field string) Optional[int64] {
	if !f.has(field) {
		return Optional[int64]{}
	}
	return Some(f.timestamp())
}

// bytes returns a copy of a binary field, or nil if it is absent.
func (f *fields) bytes(field string) []byte {
	if !f.has(field) {
		return nil
	}
	return append([]byte{}, f.binary()...)
}

// mustBytes returns a copy of a mandatory binary field.
func (f *fields) mustBytes(field string) []byte {
	if !f.must(field) {
		return nil
	}
	return append([]byte{}, f.binary()...)
}

// symbols reads a field of multiple symbols, encoded as one symbol or an array (1.3). It returns nil for null or an
// empty array. It also accepts a list, which Proton's Python API sends for connection capabilities.
func (f *fields) symbols(field string) []Symbol {
	if !f.has(field) {
		return nil
	}
	var items []any
	switch f.code() {
	case fcArray8, fcArray32:
		array, _ := f.value(0).(Array)
		if array.Descriptors != nil {
			f.invalid("expected an array of symbols")
			return nil
		}
		items = array.Items
	case fcList0, fcList8, fcList32:
		items, _ = f.value(0).([]any)
	default:
		if s := f.symbol(); f.err == nil {
			return []Symbol{s}
		}
	}
	if len(items) == 0 {
		return nil
	}
	symbols := make([]Symbol, len(items))
	for i, v := range items {
		s, ok := v.(Symbol)
		if !ok {
			f.invalid("expected an array of symbols")
			return nil
		}
		symbols[i] = s
	}
	return symbols
}

// symbolMap reads a map with symbol keys, the type that 2.8.13 calls "fields". It returns nil if the map is absent or empty. It
// also accepts string keys, which some clients send.
func (f *fields) symbolMap(field string) map[Symbol]any {
	if !f.has(field) {
		return nil
	}
	return f.mapOfSymbols()
}

func (r *reader) mapOfSymbols() map[Symbol]any {
	entries := r.mapOf()
	n := entries.remaining / 2
	if n == 0 {
		r.adopt(&entries.reader)
		return nil
	}
	m := make(map[Symbol]any, initialCap(n))
	for range n {
		k := entries.key()
		v := entries.value(1)
		if entries.err != nil {
			break
		}
		if _, duplicate := m[k]; duplicate {
			entries.fail(ErrCondDecodeError, "duplicate map key")
			break
		}
		m[k] = v
	}
	entries.remaining = 0
	entries.done(r)
	return m
}

// mapOf starts reading a map as alternating keys and values.
func (r *reader) mapOf() fields {
	items, n := r.mapItems()
	return fields{reader: reader{b: items, err: r.err, typ: r.typ, field: r.field, zeroWidth: r.zeroWidth}, remaining: n}
}

// key reads a symbol or an ASCII string.
func (r *reader) key() Symbol {
	if c := r.code(); c == fcString8 || c == fcString32 {
		return Symbol(r.checkSymbol(r.text()))
	}
	return r.symbol()
}
