package amqp

// An Edit describes changes to the header and annotations of a forwarded message. An Edit cannot change the bare message (the
// properties, application properties and body), which is immutable (3.2). The zero value changes nothing.
type Edit struct {
	// Header, if not nil, replaces the header section.
	Header *Header
	// DropDeliveryAnnotations removes the existing delivery annotations, which are meant for one hop only (3.2.2),
	// before the changes are applied.
	DropDeliveryAnnotations bool
	DeliveryAnnotations     []Change
	MessageAnnotations      []Change
}

// A Change sets or removes one annotation. Other entries keep their encoding and order. If several changes have the same key, the
// last change wins.
type Change struct {
	Key   Symbol
	Value Raw // the encoded value; nil removes the entry
}

// Set returns a Change that sets key to value. Like [AppendValue], it panics if value cannot be encoded.
func Set(key Symbol, value any) Change { return Change{Key: key, Value: AppendValue(nil, value)} }

// Remove returns a Change that removes key.
func Remove(key Symbol) Change { return Change{Key: key} }

// AppendHead appends the edited header, delivery annotations and message annotations of s to b. The result followed by s.Tail()
// is the edited message. On error, b is returned unchanged. With up to 32 changes per section, AppendHead allocates only to grow
// b.
func (e *Edit) AppendHead(b []byte, s *Sections) ([]byte, error) {
	start := len(b)
	if e.Header != nil {
		b = e.Header.Append(b)
	} else {
		b = append(b, s.Bytes(SectionHeader)...)
	}
	b, err := appendChanged(b, s, SectionDeliveryAnnotations, e.DropDeliveryAnnotations, e.DeliveryAnnotations)
	if err == nil {
		b, err = appendChanged(b, s, SectionMessageAnnotations, false, e.MessageAnnotations)
	}
	if err != nil {
		return b[:start], err
	}
	return b, nil
}

// appendChanged appends the annotations section x with changes applied. If drop is set, the existing entries are discarded first.
// A section that the changes leave empty is omitted.
func appendChanged(b []byte, s *Sections, x Section, drop bool, changes []Change) ([]byte, error) {
	if len(changes) == 0 {
		if drop {
			return b, nil
		}
		return append(b, s.Bytes(x)...), nil
	}
	var old MapReader
	if !drop {
		old = s.Map(x)
	}
	start := len(b)
	code := CodeDeliveryAnnotations
	if x == SectionMessageAnnotations {
		code = CodeMessageAnnotations
	}
	b, at := beginCompound(appendDescriptor(b, code), fcMap8)

	var small [32]bool
	done := small[:]
	var last map[string]int
	if len(changes) > len(small) {
		done = make([]bool, len(changes))
		last = make(map[string]int, len(changes)) // avoids a quadratic search
		for i, c := range changes {
			last[string(c.Key)] = i
		}
	}
	entries := 0
	for old.Next() {
		i, changed := changeOf(changes, last, old.Key())
		switch {
		case !changed:
			b = append(append(b, old.Key()...), old.Value()...)
			entries++
		case done[i]:
			return b, &DecodeError{Condition: ErrCondDecodeError, Type: x.String(), Reason: "duplicate map key"}
		case changes[i].Value != nil:
			b = append(append(b, old.Key()...), changes[i].Value...)
			entries++
			fallthrough
		default:
			done[i] = true
		}
	}
	if err := old.Err(); err != nil {
		return b, err
	}
	for i, c := range changes {
		if at, _ := lastChange(changes, last, string(c.Key)); at != i || done[i] || c.Value == nil {
			continue
		}
		b = append(AppendSymbol(b, c.Key), c.Value...)
		entries++
	}
	if entries == 0 {
		return b[:start], nil
	}
	return endCompound(b, at, 2*entries, fcMap32), nil
}

// changeOf is like lastChange, for an encoded key.
func changeOf(changes []Change, last map[string]int, key Raw) (int, bool) {
	k, ok := key.Text()
	if !ok {
		return 0, false
	}
	return lastChange(changes, last, k)
}

// lastChange returns the index of the last change for key. It uses the map if there is one, and otherwise searches the slice.
func lastChange[K string | []byte](changes []Change, last map[string]int, key K) (int, bool) {
	if last != nil {
		i, ok := last[string(key)]
		return i, ok
	}
	for i := len(changes) - 1; i >= 0; i-- {
		if string(changes[i].Key) == string(key) {
			return i, true
		}
	}
	return 0, false
}
