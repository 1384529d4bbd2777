package amqp

// MaxSectionStart is the number of bytes that [ScanSectionStart] needs at most. It allows for a symbolic descriptor.
const MaxSectionStart = 64

// SectionStart describes a section (3.2) from its first bytes, for a reader that does not hold the whole message.
type SectionStart struct {
	Section Section
	// Structured is true for a body other than bytes or a string. The lengths are then zero.
	Structured bool
	// Prefix is the length of the descriptor, the format code and the size. Content is the length of the remainder.
	Prefix  int
	Content int64
}

// ScanSectionStart describes the section that b starts with. b must have MaxSectionStart bytes, or end with the message.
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
