package rpc

import "github.com/posthouse/posthouse/waypoint/model"

func (*PublishBatch) Kind() Kind   { return KindPublish }
func (*PublishAck) Kind() Kind     { return KindAnswers }
func (*AckRefusals) Kind() Kind    { return KindAckRefusals }
func (*TopicStatus) Kind() Kind    { return KindTopics }
func (*SelectorStatus) Kind() Kind { return KindSelections }
func (*StreamExpired) Kind() Kind  { return KindForgotten }

func (m *PublishBatch) appendTo(b []byte) []byte {
	b = appendList(b, m.Items, func(b []byte, v *PublishItem) []byte {
		b = appendUint(b, v.StreamSeq)
		b = append(b, flags(v.Canceled, v.ToQueue, v.TargetSub != 0))
		if v.TargetSub != 0 {
			b = appendUint(b, v.TargetSub)
		}
		b = appendString(b, v.Address)
		return appendUint(appendUint(appendBytes(b, v.Payload), v.Upload), v.TailSize)
	})
	return m.appendKeys(b)
}

func (m *PublishBatch) decode(r *reader) {
	m.Items = readList(r, 6, func(v *PublishItem) {
		v.StreamSeq = r.uint()
		flags := r.byte()
		v.Canceled, v.ToQueue = flags&1 != 0, flags&2 != 0
		if flags&4 != 0 {
			v.TargetSub = r.uint()
		}
		v.Address = r.string()
		v.Payload = r.bytes()
		v.Upload, v.TailSize = r.uint(), r.uint()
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
const keyMin = 1 + 2*len(model.Digest{}) + 2

// appendKeys appends the keys of those that have one, with their index: nothing, where nobody has.
func (m *PublishBatch) appendKeys(b []byte) []byte {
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

func (m *PublishBatch) decodeKeys(r *reader) {
	if len(r.b) == 0 {
		return
	}
	for range r.count(keyMin) {
		i, k := r.uint(), new(model.DedupKey)
		r.digest(&k.Producer)
		r.digest(&k.ID)
		k.Window = model.DedupWindow{Millis: r.uint(), Messages: r.uint()}
		if i >= uint64(len(m.Items)) {
			r.fail(errLong)
			return
		}
		m.Items[i].Key = k
	}
}

func (m *PublishAck) appendTo(b []byte) []byte {
	b = appendUint(b, m.Through)
	return appendList(b, m.Exceptions, func(b []byte, v *PublishException) []byte {
		b = appendUint(b, v.StreamSeq)
		b = appendBool(b, v.Refusal != nil)
		if v.Refusal != nil {
			b = appendRefusal(b, v.Refusal)
		}
		return b
	})
}

func (m *PublishAck) decode(r *reader) {
	m.Through = r.uint()
	m.Exceptions = readList(r, 2, func(v *PublishException) {
		v.StreamSeq = r.uint()
		if r.bool() {
			v.Refusal = new(model.Refusal)
			decodeRefusal(r, v.Refusal)
		}
	})
}

// refusalMin is the least that a Refusal takes.
const refusalMin = 6

func appendRefusal(b []byte, v *model.Refusal) []byte {
	b = appendString(b, v.Condition)
	b = appendString(b, v.Subscription)
	b = append(b, byte(v.Reason))
	b = appendUint(b, v.Limit)
	b = appendUint(b, v.Used)
	return appendUint(b, uint64(v.RetryAfterMs))
}

func decodeRefusal(r *reader, v *model.Refusal) {
	v.Condition = r.string()
	v.Subscription = r.string()
	v.Reason = model.Reason(r.byte())
	v.Limit = r.uint()
	v.Used = r.uint()
	v.RetryAfterMs = r.uint32()
}

func (m *AckRefusals) appendTo(b []byte) []byte { return appendUint(b, m.Through) }
func (m *AckRefusals) decode(r *reader)         { m.Through = r.uint() }

func (m *TopicStatus) appendTo(b []byte) []byte {
	b = appendList(b, m.Refusing, func(b []byte, v *TopicRefusal) []byte {
		return appendRefusal(appendString(b, v.Address), &v.Refusal)
	})
	b = appendList(b, m.Cleared, appendStringItem)
	return m.Pressure.appendTo(b)
}

func (m *TopicStatus) decode(r *reader) {
	m.Refusing = readList(r, 1+refusalMin, func(v *TopicRefusal) {
		v.Address = r.string()
		decodeRefusal(r, &v.Refusal)
	})
	m.Cleared = readList(r, 1, func(v *string) { *v = r.string() })
	m.Pressure.decode(r)
}

func (m *SelectorStatus) appendTo(b []byte) []byte {
	return appendList(appendString(b, m.Address), m.Refusing, func(b []byte, v *SelectorRefusal) []byte {
		return appendRefusal(appendString(b, v.Selector), &v.Refusal)
	})
}

func (m *SelectorStatus) decode(r *reader) {
	m.Address = r.string()
	m.Refusing = readList(r, 1+refusalMin, func(v *SelectorRefusal) {
		v.Selector = r.string()
		decodeRefusal(r, &v.Refusal)
	})
}

func (m *StreamExpired) appendTo(b []byte) []byte { return b }
func (m *StreamExpired) decode(r *reader)         {}
