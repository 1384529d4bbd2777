package rpc

func (*Publish) Kind() Kind     { return KindPublish }
func (*Answers) Kind() Kind     { return KindAnswers }
func (*AckRefusals) Kind() Kind { return KindAckRefusals }
func (*Topics) Kind() Kind      { return KindTopics }
func (*Selections) Kind() Kind  { return KindSelections }
func (*Forgotten) Kind() Kind   { return KindForgotten }

func (m *Publish) appendTo(b []byte) []byte {
	b = appendList(b, m.Items, func(b []byte, v *PublishItem) []byte {
		b = appendUint(b, v.N)
		b = append(b, flags(v.Void, v.Queued, v.Only != 0))
		if v.Only != 0 {
			b = appendUint(b, v.Only)
		}
		b = appendString(b, v.Address)
		return appendUint(appendUint(appendBytes(b, v.Payload), v.Upload), v.Rest)
	})
	return m.appendKeys(b)
}

func (m *Publish) decode(r *reader) {
	m.Items = readList(r, 6, func(v *PublishItem) {
		v.N = r.uint()
		flags := r.byte()
		v.Void, v.Queued = flags&1 != 0, flags&2 != 0
		if flags&4 != 0 {
			v.Only = r.uint()
		}
		v.Address = r.string()
		v.Payload = r.bytes()
		v.Upload, v.Rest = r.uint(), r.uint()
	})
	m.decodeKeys(r)
}

// flags puts up to eight of them into a byte, the first one lowest.
func flags(list ...bool) (b byte) {
	for i, is := range list {
		if is {
			b |= 1 << i
		}
	}
	return b
}

// keyMin is the least that a Key takes, with the item's index.
const keyMin = 1 + 2*len(Digest{}) + 2

// appendKeys appends the keys of those that have one, with their index: nothing, where nobody has.
func (m *Publish) appendKeys(b []byte) []byte {
	n := 0
	for i := range m.Items {
		if m.Items[i].Key != nil {
			n++
		}
	}
	if n == 0 {
		return b
	}
	b = appendUint(b, uint64(n))
	for i := range m.Items {
		if k := m.Items[i].Key; k != nil {
			b = appendUint(b, uint64(i))
			b = append(append(b, k.Producer[:]...), k.ID[:]...)
			b = appendUint(appendUint(b, k.Window.Millis), k.Window.Messages)
		}
	}
	return b
}

func (m *Publish) decodeKeys(r *reader) {
	if len(r.b) == 0 {
		return
	}
	for range r.count(keyMin) {
		i, k := r.uint(), new(Key)
		r.digest(&k.Producer)
		r.digest(&k.ID)
		k.Window = KeyWindow{Millis: r.uint(), Messages: r.uint()}
		if i >= uint64(len(m.Items)) {
			r.fail(errLong)
			return
		}
		m.Items[i].Key = k
	}
}

func (m *Answers) appendTo(b []byte) []byte {
	b = appendUint(b, m.Through)
	return appendList(b, m.Except, func(b []byte, v *Exception) []byte {
		b = appendUint(b, v.N)
		b = appendBool(b, v.Refusal != nil)
		if v.Refusal != nil {
			b = v.Refusal.appendTo(b)
		}
		return b
	})
}

func (m *Answers) decode(r *reader) {
	m.Through = r.uint()
	m.Except = readList(r, 2, func(v *Exception) {
		v.N = r.uint()
		if r.bool() {
			v.Refusal = new(Refusal)
			v.Refusal.decode(r)
		}
	})
}

// refusalMin is the least that a Refusal takes.
const refusalMin = 6

func (v *Refusal) appendTo(b []byte) []byte {
	b = appendString(b, v.Condition)
	b = appendString(b, v.Subscription)
	b = append(b, byte(v.Reason))
	b = appendUint(b, v.Limit)
	b = appendUint(b, v.Used)
	return appendUint(b, uint64(v.RetryAfterMS))
}

func (v *Refusal) decode(r *reader) {
	v.Condition = r.string()
	v.Subscription = r.string()
	v.Reason = Reason(r.byte())
	v.Limit = r.uint()
	v.Used = r.uint()
	v.RetryAfterMS = r.uint32()
}

func (m *AckRefusals) appendTo(b []byte) []byte { return appendUint(b, m.Through) }
func (m *AckRefusals) decode(r *reader)         { m.Through = r.uint() }

func (m *Topics) appendTo(b []byte) []byte {
	b = appendList(b, m.Refusing, func(b []byte, v *TopicRefusal) []byte {
		return v.Refusal.appendTo(appendString(b, v.Address))
	})
	b = appendList(b, m.Cleared, appendStringItem)
	return m.Pressure.appendTo(b)
}

func (m *Topics) decode(r *reader) {
	m.Refusing = readList(r, 1+refusalMin, func(v *TopicRefusal) {
		v.Address = r.string()
		v.Refusal.decode(r)
	})
	m.Cleared = readList(r, 1, func(v *string) { *v = r.string() })
	m.Pressure.decode(r)
}

func (m *Selections) appendTo(b []byte) []byte {
	return appendList(appendString(b, m.Address), m.Refusing, func(b []byte, v *SelectorRefusal) []byte {
		return v.Refusal.appendTo(appendString(b, v.Selector))
	})
}

func (m *Selections) decode(r *reader) {
	m.Address = r.string()
	m.Refusing = readList(r, 1+refusalMin, func(v *SelectorRefusal) {
		v.Selector = r.string()
		v.Refusal.decode(r)
	})
}

func (m *Forgotten) appendTo(b []byte) []byte { return b }
func (m *Forgotten) decode(r *reader)         {}
