package amqp

// MaxSectionStart is the maximum number of bytes that [ScanSectionStart] needs, even if the section's descriptor is a symbol
// instead of a number.
const MaxSectionStart = 64

// SectionStart is what the first bytes of a section (3.2) reveal about it. It is for callers that do not hold the whole message.
type SectionStart struct {
	Section Section
	// Structured is true for a body section whose value is neither a binary nor a string. Prefix and Content are then zero.
	Structured bool
	// Prefix is the combined length in bytes of the descriptor, the format code and the size. Content is the length of the rest
	// of the section.
	Prefix  int
	Content int64
}

// ScanSectionStart describes the section at the start of b. b must have at least MaxSectionStart bytes, or extend to the end of
// the message.
func ScanSectionStart(b []byte) (SectionStart, error) {
	r := reader{b: b, typ: "message"}
	section, body := r.sectionKind()
	r.sectionType(section, body)
	if r.err != nil {
		return SectionStart{}, r.err
	}
	start := SectionStart{Section: section}
	code := r.code()
	isBytes := code == fcBinary8 || code == fcBinary32 || code == fcString8 || code == fcString32
	if section == SectionBody && !isBytes {
		start.Structured = true
		return start, nil
	}
	r.take(1)
	for _, digit := range r.take(formats[code].width) {
		start.Content = start.Content<<8 | int64(digit)
	}
	if r.err != nil {
		return SectionStart{}, r.err
	}
	start.Prefix = len(b) - len(r.b)
	return start, nil
}
