package amqp

import "encoding/binary"

// Transfer is the performative that carries a message or part of a message (2.7.5). The payload follows the performative in the
// frame, and is not part of the struct: Decode returns the payload separately, and a sender writes the payload after the result
// of Append.
//
// A Transfer decodes without allocating unless State carries an error or annotations.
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
	if payload, ok := t.decodeCommon(body); ok {
		return payload, nil
	}
	return t.decodeAny(body)
}

// decodeCommon is a fast path for the transfer that starts most deliveries: a list in the 8-bit encoding that holds handle,
// delivery-id, delivery-tag and message-format, optionally followed by the flags "settled" and "more". It returns false for any
// other input.
func (t *Transfer) decodeCommon(body []byte) (payload []byte, ok bool) {
	const sizeEnd = 5 // offset after the descriptor, the list's format code and its size
	if len(body) <= sizeEnd || [4]byte(body) != [4]byte{fcDescribed, fcSmallUlong, byte(CodeTransfer), fcList8} {
		return nil, false
	}
	end, flags := sizeEnd+int(body[sizeEnd-1]), int(body[sizeEnd])-4
	if end <= sizeEnd || end > len(body) || flags < 0 || flags > 2 {
		return nil, false
	}
	handle, b, ok1 := cutUint(body[sizeEnd+1 : end])
	id, b, ok2 := cutUint(b)
	if !ok1 || !ok2 || len(b) < 2 || b[0] != fcBinary8 || b[1] > MaxTagSize || len(b) < 2+int(b[1]) {
		return nil, false
	}
	tagEnd := 2 + int(b[1])
	tag := b[2:tagEnd:tagEnd]
	format, b, ok := cutUint(b[tagEnd:])
	if !ok || len(b) != flags {
		return nil, false
	}
	for _, code := range b {
		if code != fcNull && code != fcTrue && code != fcFalse {
			return nil, false
		}
	}
	*t = Transfer{}
	t.Handle, t.DeliveryID, t.DeliveryTag, t.MessageFormat = handle, Some(id), tag, Some(format)
	if flags > 0 && b[0] != fcNull {
		t.Settled = Some(b[0] == fcTrue)
	}
	t.More = flags > 1 && b[1] == fcTrue
	return body[end:], true
}

// cutUint splits an encoded uint off the front of b.
func cutUint(b []byte) (v uint32, rest []byte, ok bool) {
	switch {
	case len(b) >= 1 && b[0] == fcUint0:
		return 0, b[1:], true
	case len(b) >= 2 && b[0] == fcSmallUint:
		return uint32(b[1]), b[2:], true
	case len(b) >= 5 && b[0] == fcUint:
		return binary.BigEndian.Uint32(b[1:]), b[5:], true
	}
	return 0, nil, false
}

func (t *Transfer) decodeAny(body []byte) (payload []byte, err error) {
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
		r.invalid(reasonLongTag) // the limit of section 2.8.7
	}
	return tag
}
