package amqp

// Section identifies a message section. The constants are in wire order (3.2).
type Section uint8

const (
	SectionHeader Section = iota
	SectionDeliveryAnnotations
	SectionMessageAnnotations
	SectionProperties
	SectionApplicationProperties
	SectionBody // all body sections together
	SectionFooter
	numSections
)

// BodyKind identifies the type of a message's body sections (3.2).
type BodyKind uint8

const (
	BodyNone     BodyKind = iota // no body section; invalid, but sent by some clients
	BodyData                     // one or more data sections
	BodySequence                 // one or more amqp-sequence sections
	BodyValue                    // one amqp-value section
)

// Span is the byte range [Start, End) of a section in a payload. It is empty if the section is absent.
type Span struct {
	Start, End int
}

// Sections is an index of the sections in an encoded message. It retains the payload, and the methods return slices of the
// payload. A Sections can be reused by scanning again, and scanning a valid message does not allocate.
//
// The zero value has no sections.
type Sections struct {
	payload []byte
	spans   [numSections]Span
	body    BodyKind
}

var sectionNames = [numSections]string{
	"header", "delivery-annotations", "message-annotations", "properties", "application-properties", "body", "footer",
}

// String returns the section's name in the specification, or "body" for any body section.
func (x Section) String() string {
	if x >= numSections {
		return "unknown"
	}
	return sectionNames[x]
}

// Scan indexes a complete message and checks the types and order of the sections. Use [CheckMessage] to check the contents too.
// If payload is empty, or after an error, s has no sections.
func (s *Sections) Scan(payload []byte) error {
	_, err := s.scan(payload, true)
	return err
}

// ScanHead is like Scan, but for the start of an incomplete message. It returns true once all sections before the body are
// indexed, and false if more bytes are needed. The body and the footer are not indexed. For a message without a body, the result
// can stay false, so call Scan when the message is complete.
func (s *Sections) ScanHead(payload []byte) (bool, error) { return s.scan(payload, false) }

func (s *Sections) scan(payload []byte, full bool) (complete bool, err error) {
	*s = Sections{payload: payload}
	next := SectionHeader // the earliest section that may still follow
	r := reader{b: payload}
	for at := 0; at < len(payload); {
		r.typ = "message"
		x, body := r.sectionKind()
		if x < next && !s.repeats(body) {
			r.outOfOrder()
		}
		if r.err == nil && !full && x >= SectionBody {
			return true, nil
		}
		r.sectionContent(x, body)
		if r.err != nil {
			*s = Sections{}
			if r.incomplete && !full {
				return false, nil
			}
			return false, r.err
		}
		end := len(payload) - len(r.b)
		s.add(x, body, at, end)
		next, at = x+1, end
	}
	return full, nil
}

// repeats reports whether a further body section of the given kind may follow the sections that s has indexed so far.
func (s *Sections) repeats(body BodyKind) bool {
	return (body == BodyData || body == BodySequence) && s.body == body && !s.Has(SectionFooter)
}

func (s *Sections) add(x Section, body BodyKind, start, end int) {
	if body != BodyNone && s.body != BodyNone {
		start = s.spans[x].Start
	}
	s.body = max(s.body, body)
	s.spans[x] = Span{Start: start, End: end}
}

// sectionKind reads the descriptor of a section.
func (r *reader) sectionKind() (Section, BodyKind) {
	code := r.descriptor()
	if code < CodeHeader || code > CodeFooter {
		r.fail(ErrCondDecodeError, "descriptor is not a message section")
		return numSections, BodyNone
	}
	x, body := SectionBody, BodyNone
	switch code {
	case CodeData:
		body = BodyData
	case CodeSequence:
		body = BodySequence
	case CodeValue:
		body = BodyValue
	case CodeFooter:
		x = SectionFooter
	default:
		x = SectionHeader + Section(code-CodeHeader)
	}
	r.typ = x.String()
	return x, body
}

func (r *reader) outOfOrder() { r.fail(ErrCondDecodeError, "section is duplicated or out of order") }

// sectionContent checks the type of a section's value, and skips the value.
func (r *reader) sectionContent(x Section, body BodyKind) {
	if r.sectionType(x, body); r.err == nil {
		r.skip(0)
	}
}

func (r *reader) sectionType(x Section, body BodyKind) {
	if r.err != nil {
		return
	}
	ok, want := true, ""
	c := r.code()
	switch {
	case body == BodyValue:
	case body == BodyData:
		ok, want = c == fcBinary8 || c == fcBinary32, "binary"
	case body == BodySequence, x == SectionHeader, x == SectionProperties:
		ok, want = c == fcList0 || c == fcList8 || c == fcList32, "list"
	default:
		ok, want = c == fcMap8 || c == fcMap32, "map"
	}
	if !ok {
		r.wrongType(want)
	}
}

// Span returns the position of a section, including its descriptor.
func (s *Sections) Span(x Section) Span { return s.spans[x] }

// Bytes returns a section, including the descriptor, as a slice of the payload. The slice is empty if the section is absent.
func (s *Sections) Bytes(x Section) []byte {
	p := s.spans[x]
	return s.payload[p.Start:p.End:p.End]
}

// Has reports whether the section is present.
func (s *Sections) Has(x Section) bool { return s.spans[x].End > 0 }

// BodyKind returns the type of the body sections.
func (s *Sections) BodyKind() BodyKind { return s.body }

// Payload returns the slice that was scanned.
func (s *Sections) Payload() []byte { return s.payload }

// Tail returns the part of the payload after the message annotations: the properties, application properties, body and footer. An
// [Edit] never changes this part.
func (s *Sections) Tail() []byte {
	return s.payload[max(s.spans[SectionHeader].End, s.spans[SectionDeliveryAnnotations].End, s.spans[SectionMessageAnnotations].End):]
}
