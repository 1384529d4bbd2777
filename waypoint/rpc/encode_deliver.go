package rpc

import "github.com/posthouse/posthouse/waypoint/model"

func (*Attach) Kind() Kind         { return KindAttach }
func (*Attached) Kind() Kind       { return KindAttached }
func (*Credit) Kind() Kind         { return KindCredit }
func (*Drained) Kind() Kind        { return KindDrained }
func (*Deliver) Kind() Kind        { return KindDeliver }
func (*Outcome) Kind() Kind        { return KindOutcome }
func (*OutcomeAck) Kind() Kind     { return KindCommitted }
func (*Detach) Kind() Kind         { return KindLeave }
func (*ReattachDone) Kind() Kind   { return KindAllHeld }
func (*Detached) Kind() Kind       { return KindLeft }
func (*StatusUpdate) Kind() Kind   { return KindState }
func (*LinkEnded) Kind() Kind      { return KindEnded }
func (*DeliveryWindow) Kind() Kind { return KindWindow }

func (*AttachPrefix) Kind() Kind { return KindHeld }

func appendLink(b []byte, sub, gen uint64) []byte { return appendUint(appendUint(b, sub), gen) }

func (m *Attach) appendTo(b []byte) []byte {
	b = appendLink(b, m.Sub, m.Gen)
	b = appendString(b, m.Name)
	b = appendUint(b, m.Credit)
	b = appendBool(b, m.Drain)
	return appendParked(appendParked(appendHeld(b, m.Unacked), m.Parked), m.InDoubt)
}

func (m *Attach) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Name = r.string()
	m.Credit = r.uint()
	m.Drain = r.bool()
	m.Unacked = readHeld(r)
	if len(r.b) > 0 { // an agent from before there was this field says nothing
		m.Parked = readParked(r)
	}
	if len(r.b) > 0 {
		m.InDoubt = readParked(r)
	}
}

func (m *AttachPrefix) appendTo(b []byte) []byte {
	return appendParked(appendHeld(appendLink(b, m.Sub, m.Gen), m.Unacked), m.Parked)
}

func (m *AttachPrefix) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Unacked, m.Parked = readHeld(r), readParked(r)
}

func appendHeld(b []byte, list []UnackedDelivery) []byte {
	return appendList(b, list, func(b []byte, v *UnackedDelivery) []byte {
		b = appendUint(b, v.Seq)
		b = appendUint(b, uint64(v.Attempts))
		return appendUint(b, v.GapVersion)
	})
}

func readHeld(r *reader) []UnackedDelivery {
	return readList(r, 3, func(v *UnackedDelivery) {
		v.Seq = r.uint()
		v.Attempts = r.uint32()
		v.GapVersion = r.uint()
	})
}

func appendParked(b []byte, list []uint64) []byte {
	return appendList(b, list, func(b []byte, v *uint64) []byte { return appendUint(b, *v) })
}

func readParked(r *reader) []uint64 { return readList(r, 1, func(v *uint64) { *v = r.uint() }) }

func (m *Attached) appendTo(b []byte) []byte {
	b = appendParked(m.Status.appendTo(appendLink(b, m.Sub, m.Gen)), m.Pending)
	return appendUint(b, m.Status.PausedUntil)
}

func (m *Attached) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Status.decode(r)
	if len(r.b) > 0 { // not of an older leader
		m.Pending = readParked(r)
	}
	m.Status.decodePaused(r)
}

func (v *SubscriptionStatus) appendTo(b []byte) []byte {
	b = appendUint(b, v.Messages)
	b = appendUint(b, v.Bytes)
	b = appendUint(b, v.OldestMs)
	b = appendUint(b, v.GapVersion)
	b = appendUint(b, v.GapMessages)
	b = appendUint(b, v.GapTotal)
	return appendString(b, string(v.Limits.Encode()))
}

func (v *SubscriptionStatus) decode(r *reader) {
	v.Messages = r.uint()
	v.Bytes = r.uint()
	v.OldestMs = r.uint()
	v.GapVersion = r.uint()
	v.GapMessages = r.uint()
	v.GapTotal = r.uint()
	v.Limits, _ = model.DecodeLimits([]byte(r.string()))
}

// decodePaused reads what stands at the end of a message, where an older leader has nothing.
func (v *SubscriptionStatus) decodePaused(r *reader) {
	if len(r.b) > 0 {
		v.PausedUntil = r.uint()
	}
}

func (m *StatusUpdate) appendTo(b []byte) []byte {
	return appendUint(m.Status.appendTo(appendLink(b, m.Sub, m.Gen)), m.Status.PausedUntil)
}

func (m *StatusUpdate) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Status.decode(r)
	m.Status.decodePaused(r)
}

func (m *Credit) appendTo(b []byte) []byte {
	return appendBool(appendUint(appendLink(b, m.Sub, m.Gen), m.Limit), m.Drain)
}

func (m *Credit) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Limit = r.uint()
	m.Drain = r.bool()
}

func (m *Drained) appendTo(b []byte) []byte { return appendUint(appendLink(b, m.Sub, m.Gen), m.Limit) }

func (m *Drained) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Limit = r.uint()
}

func (m *Deliver) appendTo(b []byte) []byte {
	b = appendLink(b, m.Sub, m.Gen)
	b = appendUint(b, m.Seq)
	b = appendUint(b, uint64(m.Attempts))
	b = appendUint(b, uint64(m.Interrupted))
	b = appendBool(b, m.Redelivered)
	b = appendUint(b, uint64(m.Time))
	b = appendBool(b, m.Gap != nil)
	if m.Gap != nil {
		b = appendGap(b, m.Gap)
	}
	b = appendString(b, m.Address)
	b = appendBytes(b, m.Payload)
	b = appendUint(appendUint(b, m.AgeMS), m.TailSize)
	if len(m.Annotations) > 0 {
		b = appendBytes(b, m.Annotations)
	}
	return b
}

func (m *Deliver) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Seq = r.uint()
	m.Attempts = r.uint32()
	m.Interrupted = r.uint32()
	m.Redelivered = r.bool()
	m.Time = int64(r.uint())
	if r.bool() {
		m.Gap = new(model.Gap)
		decodeGap(r, m.Gap)
	}
	m.Address = r.string()
	m.Payload = r.bytes()
	if len(r.b) > 0 { // not of an older leader
		m.AgeMS = r.uint()
	}
	if len(r.b) > 0 { // likewise
		m.TailSize = r.uint()
	}
	if len(r.b) > 0 { // most have none
		m.Annotations = r.bytes()
	}
}

func appendGap(b []byte, g *model.Gap) []byte {
	b = appendUint(b, g.Version)
	b = appendUint(b, g.Messages)
	b = appendList(b, g.Causes[:], func(b []byte, n *uint64) []byte { return appendUint(b, *n) })
	return appendList(b, g.Ranges, func(b []byte, v *model.GapRange) []byte {
		b = appendUint(b, v.From)
		b = appendUint(b, v.Through)
		b = appendUint(b, v.Messages)
		return append(b, byte(v.Cause))
	})
}

func decodeGap(r *reader, g *model.Gap) {
	g.Version = r.uint()
	g.Messages = r.uint()
	copy(g.Causes[:], readList(r, 1, func(n *uint64) { *n = r.uint() }))
	g.Ranges = readList(r, 4, func(v *model.GapRange) {
		v.From = r.uint()
		v.Through = r.uint()
		v.Messages = r.uint()
		v.Cause = model.Cause(r.byte())
	})
}

func (m *Outcome) appendTo(b []byte) []byte {
	b = appendLink(b, m.Sub, m.Gen)
	return appendList(b, m.Items, func(b []byte, v *OutcomeItem) []byte {
		b = appendUint(b, v.Seq)
		b = appendUint(b, uint64(v.Attempts))
		b = appendUint(b, v.GapVersion)
		b = append(b, byte(v.State), v.Flags)
		if v.Flags&FlagOversized != 0 {
			b = appendUint(appendUint(b, v.Size), v.Limit)
		}
		return appendBytes(b, v.Encoded)
	})
}

func (m *Outcome) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Items = readList(r, 6, func(v *OutcomeItem) {
		v.Seq = r.uint()
		v.Attempts = r.uint32()
		v.GapVersion = r.uint()
		v.State = OutcomeState(r.byte())
		v.Flags = r.byte()
		if v.Flags&FlagOversized != 0 {
			v.Size, v.Limit = r.uint(), r.uint()
		}
		v.Encoded = r.bytes()
	})
}

func (m *OutcomeAck) appendTo(b []byte) []byte {
	b = appendLink(b, m.Sub, m.Gen)
	return appendList(b, m.Items, func(b []byte, v *DeliveryID) []byte {
		return appendUint(appendUint(b, v.Seq), uint64(v.Attempts))
	})
}

func (m *OutcomeAck) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Items = readList(r, 2, func(v *DeliveryID) {
		v.Seq = r.uint()
		v.Attempts = r.uint32()
	})
}

func (m *ReattachDone) appendTo(b []byte) []byte { return b }
func (m *ReattachDone) decode(*reader)           {}

func (m *Detach) appendTo(b []byte) []byte { return appendLink(b, m.Sub, m.Gen) }
func (m *Detach) decode(r *reader)         { m.Sub, m.Gen = r.uint(), r.uint() }

func (m *Detached) appendTo(b []byte) []byte { return appendLink(b, m.Sub, m.Gen) }
func (m *Detached) decode(r *reader)         { m.Sub, m.Gen = r.uint(), r.uint() }

func (m *LinkEnded) appendTo(b []byte) []byte {
	return appendString(appendString(appendLink(b, m.Sub, m.Gen), m.Condition), m.Description)
}

func (m *LinkEnded) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Condition = r.string()
	m.Description = r.string()
}

func (m *DeliveryWindow) appendTo(b []byte) []byte { return appendUint(b, m.Bytes) }
func (m *DeliveryWindow) decode(r *reader)         { m.Bytes = r.uint() }
