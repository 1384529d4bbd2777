package amqp

// A MapReader iterates over an encoded map without decoding or allocating:
//
//	for r.Next() {
//	    use(r.Key(), r.Value())
//	}
//	err := r.Err()
//
// It does not detect duplicate keys. The zero value has no entries.
type MapReader struct {
	entries    fields
	key, value Raw
}

// Next advances to the next entry. It returns false at the end of the map or after an error.
func (m *MapReader) Next() bool {
	e := &m.entries
	if e.remaining == 0 {
		if len(e.b) > 0 {
			e.fail(ErrCondDecodeError, "trailing bytes after the last item")
		}
		return false
	}
	e.remaining -= 2
	m.key = e.raw()
	m.value = e.raw()
	if e.err != nil {
		e.remaining = 0
	}
	return e.err == nil
}

// Remaining returns the number and the encoded size in bytes of the entries that Next has not read yet.
func (m *MapReader) Remaining() (entries, size int) {
	return m.entries.remaining / 2, len(m.entries.b)
}

// Key returns the current key, as a slice of the payload.
func (m *MapReader) Key() Raw { return m.key }

// Value returns the current value, as a slice of the payload.
func (m *MapReader) Value() Raw { return m.value }

// Err returns the error that ended the iteration, if any.
func (m *MapReader) Err() error {
	if m.entries.err != nil {
		return m.entries.err
	}
	return nil
}

// find returns the value of the first entry whose key is the given string or symbol, or nil.
func (m *MapReader) find(key string) (Raw, error) {
	for m.Next() {
		if m.key.Is(key) {
			return m.value, nil
		}
	}
	return nil, m.Err()
}
