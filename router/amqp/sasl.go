package amqp

// SASLMechanisms advertises the mechanisms that the server supports (5.3.3.1).
type SASLMechanisms struct {
	Mechanisms []Symbol
}

// SASLInit selects a mechanism and starts the exchange (5.3.3.2).
type SASLInit struct {
	Mechanism       Symbol
	InitialResponse []byte // nil if absent
	Hostname        string
}

// SASLChallenge carries a challenge from the server (5.3.3.3).
type SASLChallenge struct {
	Challenge []byte
}

// SASLResponse carries the client's response (5.3.3.4).
type SASLResponse struct {
	Response []byte
}

// SASLOutcome reports the result of the exchange (5.3.3.5).
type SASLOutcome struct {
	Code           SASLCode
	AdditionalData []byte // nil if absent
}

// SASLCode is the result of a SASL exchange (5.3.3.6).
type SASLCode uint8

const (
	SASLOK      SASLCode = 0
	SASLAuth    SASLCode = 1 // invalid credentials
	SASLSys     SASLCode = 2 // system error
	SASLSysPerm SASLCode = 3 // permanent system error
	SASLSysTemp SASLCode = 4 // transient system error
)

// DecodeSASL decodes the body of a SASL frame, which must hold exactly one [SASLBody] (5.3.1). The result does not
// alias body.
func DecodeSASL(body []byte) (SASLBody, error) {
	r := reader{b: body, typ: "sasl frame"}
	code := r.descriptor()
	if r.err != nil {
		return nil, r.err
	}
	var x SASLBody
	var typ string
	switch code {
	case CodeSASLMechanisms:
		x, typ = new(SASLMechanisms), "sasl-mechanisms"
	case CodeSASLInit:
		x, typ = new(SASLInit), "sasl-init"
	case CodeSASLChallenge:
		x, typ = new(SASLChallenge), "sasl-challenge"
	case CodeSASLResponse:
		x, typ = new(SASLResponse), "sasl-response"
	case CodeSASLOutcome:
		x, typ = new(SASLOutcome), "sasl-outcome"
	default:
		r.fail(ErrCondDecodeError, "unknown descriptor")
		return nil, r.err
	}
	f := r.fields(typ)
	x.decode(&f)
	f.done(&r)
	if len(r.b) > 0 {
		r.fail(ErrCondDecodeError, "trailing bytes after the body")
	}
	if r.err != nil {
		return nil, r.err
	}
	return x, nil
}

// Append implements [SASLBody].
func (x *SASLMechanisms) Append(b []byte) []byte {
	w := begin(b, CodeSASLMechanisms)
	w.field() // the field is mandatory, so encode even an empty array
	w.b = appendSymbols(w.b, x.Mechanisms)
	return w.end()
}

func (x *SASLMechanisms) decode(f *fields) {
	x.Mechanisms = f.symbols("sasl-server-mechanisms")
	if len(x.Mechanisms) == 0 {
		f.invalid("mandatory field is missing or empty")
	}
}

// Append implements [SASLBody].
func (x *SASLInit) Append(b []byte) []byte {
	w := begin(b, CodeSASLInit)
	w.mustSymbol(x.Mechanism)
	w.binary(x.InitialResponse)
	w.string(x.Hostname)
	return w.end()
}

func (x *SASLInit) decode(f *fields) {
	if f.must("mechanism") {
		x.Mechanism = f.symbol()
	}
	x.InitialResponse = f.bytes("initial-response")
	x.Hostname = f.stringOr("hostname")
}

// Append implements [SASLBody].
func (x *SASLChallenge) Append(b []byte) []byte {
	w := begin(b, CodeSASLChallenge)
	w.mustBinary(x.Challenge)
	return w.end()
}

func (x *SASLChallenge) decode(f *fields) { x.Challenge = f.mustBytes("challenge") }

// Append implements [SASLBody].
func (x *SASLResponse) Append(b []byte) []byte {
	w := begin(b, CodeSASLResponse)
	w.mustBinary(x.Response)
	return w.end()
}

func (x *SASLResponse) decode(f *fields) { x.Response = f.mustBytes("response") }

// Append implements [SASLBody].
func (x *SASLOutcome) Append(b []byte) []byte {
	w := begin(b, CodeSASLOutcome)
	w.ubyte(uint8(x.Code))
	w.binary(x.AdditionalData)
	return w.end()
}

func (x *SASLOutcome) decode(f *fields) {
	if f.must("code") {
		x.Code = SASLCode(f.ubyte())
		if x.Code > SASLSysTemp {
			f.invalid("unknown sasl-code")
		}
	}
	x.AdditionalData = f.bytes("additional-data")
}
