package amqp

// Performative is the body of an AMQP frame: *Open, *Begin, *Attach, *Flow, *Transfer, *Disposition, *Detach, *End or *Close.
type Performative interface {
	// Append appends the encoded performative to b, without a frame header or payload.
	Append(b []byte) []byte
	// Decode overwrites the receiver with the performative at the start of body. It returns the remaining bytes of
	// body, which for a transfer are the payload. After an error the receiver's contents are undefined.
	Decode(body []byte) (payload []byte, err error)
}

// SASLBody is the body of a SASL frame: *SASLMechanisms, *SASLInit, *SASLChallenge, *SASLResponse or *SASLOutcome.
type SASLBody interface {
	// Append appends the encoded body to b, without a frame header.
	Append(b []byte) []byte
	decode(f *fields)
}

// PerformativeCode returns the descriptor at the start of a frame body without decoding the rest, so that the caller can choose a
// struct to decode into. A code outside CodeOpen to CodeClose is not a performative.
func PerformativeCode(body []byte) (uint64, error) {
	r := reader{b: body, typ: "performative"}
	code := r.descriptor()
	if r.err != nil {
		return 0, r.err
	}
	return code, nil
}

// DecodePerformative decodes the performative at the start of a frame body into a new struct. payload is the remainder
// of body.
func DecodePerformative(body []byte) (p Performative, payload []byte, err error) {
	code, err := PerformativeCode(body)
	if err != nil {
		return nil, nil, err
	}
	switch code {
	case CodeOpen:
		p = new(Open)
	case CodeBegin:
		p = new(Begin)
	case CodeAttach:
		p = new(Attach)
	case CodeFlow:
		p = new(Flow)
	case CodeTransfer:
		p = new(Transfer)
	case CodeDisposition:
		p = new(Disposition)
	case CodeDetach:
		p = new(Detach)
	case CodeEnd:
		p = new(End)
	case CodeClose:
		p = new(Close)
	default:
		return nil, nil, &DecodeError{Condition: ErrCondDecodeError, Type: "performative", Reason: "unknown descriptor"}
	}
	payload, err = p.Decode(body)
	if err != nil {
		return nil, nil, err
	}
	return p, payload, nil
}

// result returns the remaining input and the error. It avoids wrapping a nil *DecodeError in a non-nil error.
func (r *reader) result() ([]byte, error) {
	if r.err != nil {
		return nil, r.err
	}
	return r.b, nil
}
