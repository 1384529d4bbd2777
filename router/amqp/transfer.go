package amqp

// Transfer is the performative that carries a message or part of one (2.7.5). The payload follows it in the frame and
// is not part of the struct: Decode returns it, and an encoder writes it after the performative.
//
// A Transfer decodes without allocating unless its state carries an error or annotations.
type Transfer struct {
	Handle        uint32
	DeliveryID    Optional[uint32]
	DeliveryTag   []byte // nil if absent; aliases the input after Decode
	MessageFormat Optional[uint32]
	Settled       Optional[bool]
	More          bool
	RcvSettleMode Optional[ReceiverSettleMode]
	State         DeliveryState // nil if absent
	Resume        bool
	Aborted       bool
	Batchable     bool
}

// Descriptor returns CodeTransfer.
func (t *Transfer) Descriptor() uint64 { return CodeTransfer }

// Append implements [Performative].
func (t *Transfer) Append(b []byte) []byte {
	w := begin(b, CodeTransfer)
	w.uint(t.Handle)
	w.optUint(t.DeliveryID)
	w.binary(t.DeliveryTag)
	w.optUint(t.MessageFormat)
	w.optBool(t.Settled)
	w.flag(t.More)
	if t.RcvSettleMode.Set {
		w.ubyte(uint8(t.RcvSettleMode.Value))
	} else {
		w.null()
	}
	w.state(t.State)
	w.flag(t.Resume)
	w.flag(t.Aborted)
	w.flag(t.Batchable)
	return w.end()
}

// ErrLongTag is returned by [Transfer.Decode] if the transfer is valid except that its delivery-tag exceeds 32 bytes
// (2.8.7).
var ErrLongTag error = &DecodeError{Condition: ErrCondInvalidField, Type: "transfer", Field: "delivery-tag", Reason: reasonLongTag}

const reasonLongTag = "delivery-tag is longer than 32 bytes"

// Decode implements [Performative]. The payload and t.DeliveryTag alias body. If the error is [ErrLongTag], t and the
// payload are still complete, so the caller can fail just the affected link.
func (t *Transfer) Decode(body []byte) (payload []byte, err error) {
	r := reader{b: body}
	f := r.composite("transfer", CodeTransfer)
	t.Handle = f.mustUint("handle")
	t.DeliveryID = f.optUint("delivery-id")
	t.DeliveryTag = nil
	if f.has("delivery-tag") {
		t.DeliveryTag = f.binary()
	}
	t.MessageFormat = f.optUint("message-format")
	t.Settled = f.optBool("settled")
	t.More = f.flag("more")
	t.RcvSettleMode = Optional[ReceiverSettleMode]{}
	if f.has("rcv-settle-mode") {
		t.RcvSettleMode = Some(f.receiverSettleMode())
	}
	t.State = f.state("state")
	t.Resume = f.flag("resume")
	t.Aborted = f.flag("aborted")
	t.Batchable = f.flag("batchable")
	f.done(&r)
	payload, err = r.result()
	if err == nil && len(t.DeliveryTag) > MaxTagSize {
		err = ErrLongTag
	}
	return payload, err
}

// deliveryTag reads a delivery-tag and returns it as a slice of the input.
func (r *reader) deliveryTag() []byte {
	tag := r.binary()
	if len(tag) > MaxTagSize {
		r.invalid(reasonLongTag) // 2.8.7
	}
	return tag
}
