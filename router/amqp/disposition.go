package amqp

// Disposition is the performative that reports the state of a range of deliveries (2.7.6). It decodes without
// allocating unless its state carries an error or annotations.
type Disposition struct {
	Role      Role
	First     uint32
	Last      uint32 // equal to Disposition.First if absent
	Settled   bool
	State     DeliveryState // nil if absent
	Batchable bool
}

// Append implements [Performative].
func (d *Disposition) Append(b []byte) []byte {
	w := begin(b, CodeDisposition)
	w.bool(bool(d.Role))
	w.uint(d.First)
	w.uintOr(d.Last, d.First)
	w.flag(d.Settled)
	w.state(d.State)
	w.flag(d.Batchable)
	return w.end()
}

// Decode implements [Performative].
func (d *Disposition) Decode(body []byte) (payload []byte, err error) {
	r := reader{b: body}
	f := r.composite("disposition", CodeDisposition)
	d.Role = RoleSender
	if f.must("role") {
		d.Role = Role(f.bool())
	}
	d.First = f.mustUint("first")
	d.Last = f.uintOr("last", d.First)
	d.Settled = f.flag("settled")
	d.State = f.state("state")
	d.Batchable = f.flag("batchable")
	f.done(&r)
	return r.result()
}
