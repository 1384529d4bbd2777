package amqp

import (
	"fmt"
	"math"
)

// A StreamChecker applies the rules of [CheckMessage] to a message that arrives in parts, without buffering the message.
//
// The first part holds every section before the body, and these sections are checked at once. The body and the footer are read as
// a sequence of tokens. A token is either a section's descriptor, or a value's format code with its size and count. Only an
// incomplete token is buffered, and a stack of open values replaces recursion, so time is linear in the input and memory is
// constant. For example, a data section of 100 MiB is a token of 3 bytes (the descriptor), a token of 5 bytes (the format code
// and the size), and 100 MiB that are skipped.
//
// Checking only the sizes of the sections would not be enough. Some clients read a list by its count and ignore its size, so they
// would parse surplus bytes inside the body as further sections.
type StreamChecker struct {
	r      reader      // holds the error, and counts the array elements that take no bytes (see maxZeroWidth)
	offset int64       // bytes consumed since the start of the body, including those in c.token
	token  []byte      // the bytes of the current token that have arrived
	skip   int64       // bytes of scalar data to skip before the next token
	open   []openValue // the stack of open values, outermost first; empty between sections
	body   BodyKind
	footer bool // the footer has begun
}

// An openValue is a list, map, array or described value whose items have not all been read. A described value has two items: the
// descriptor and the value.
type openValue struct {
	end       int64  // the offset beyond which the items must not extend
	sized     bool   // the value has a size prefix, so the items must stop exactly at end
	remaining uint32 // number of items that have not begun
	depth     int    // the nesting level of the items
	array     bool
	element   byte // The format code of an array's items, or fcDescribed until the code has been read.
}

// maxDescriptorName caps the bytes that are buffered for a section's symbolic descriptor. All valid names are shorter.
const maxDescriptorName = 64

// NewStreamChecker checks the first part of a message, which must include the start of the body, and returns a checker for the
// remaining parts. Errors from NewStreamChecker and Check are of type [*DecodeError].
func NewStreamChecker(first []byte) (*StreamChecker, error) {
	var s Sections
	complete, err := s.ScanHead(first)
	if err != nil {
		return nil, err
	}
	if !complete {
		return nil, &DecodeError{Condition: ErrCondDecodeError, Type: "message",
			Reason: fmt.Sprintf("the body does not begin within the first %d bytes; shorten the annotations and properties", len(first))}
	}
	body := 0
	for x := range SectionBody {
		body = max(body, s.Span(x).End)
	}
	c := &StreamChecker{r: reader{b: first[:body]}}
	c.r.checkSections()
	if err := c.Check(first[body:], false); err != nil {
		return nil, err
	}
	return c, nil
}

// Check checks the next part of the message. The flag marks the final part.
func (c *StreamChecker) Check(part []byte, last bool) error {
	for c.r.err == nil {
		skipped := min(c.skip, int64(len(part)))
		part = part[skipped:]
		c.offset += skipped
		c.skip -= skipped
		if c.skip > 0 {
			break
		}
		need := c.step()
		if need == 0 {
			c.token = c.token[:0]
			continue
		}
		if len(part) == 0 {
			break
		}
		n := min(need-len(c.token), len(part))
		c.token = append(c.token, part[:n]...)
		c.offset += int64(n)
		part = part[n:]
	}
	betweenSections := len(c.open) == 0 && len(c.token) == 0 && c.skip == 0
	if last && !betweenSections {
		c.r.truncated()
	}
	_, err := c.r.result()
	return err
}

// step processes c.token and returns 0. If the token is incomplete, step instead returns the total length that the token needs.
// Its helpers do the same.
func (c *StreamChecker) step() (need int) {
	if len(c.open) == 0 {
		return c.section()
	}
	v := &c.open[len(c.open)-1]
	switch {
	case c.offset > v.end:
		c.r.truncated()
	case v.array && v.element == fcDescribed:
		return c.constructor(v)
	case v.remaining > 0:
		return c.item(v)
	case v.sized && c.offset < v.end:
		c.r.fail(ErrCondDecodeError, "trailing bytes after the last item")
	default:
		c.open = c.open[:len(c.open)-1]
	}
	return 0
}

// section reads the descriptor of a section.
func (c *StreamChecker) section() (need int) {
	const codes = 2 // fcDescribed, and the descriptor's format code
	if len(c.token) < codes {
		return codes
	}
	need = codes + formats[c.token[1]].width
	if len(c.token) >= need && typeOf[c.token[1]] == typeText {
		need += int(min(bigEndian(c.token[codes:need]), maxDescriptorName))
	}
	if len(c.token) < need {
		return need
	}
	c.r.b = c.token
	x, body := c.r.sectionKind()
	repeats := body == c.body && body != BodyValue
	switch {
	case c.footer || x < SectionBody:
		c.r.outOfOrder()
	case x == SectionFooter:
		c.footer = true
	case c.body != BodyNone && !repeats:
		c.r.outOfOrder()
	}
	c.body = body
	c.open = append(c.open, openValue{end: math.MaxInt64, remaining: 1})
	return 0
}

// constructor reads one byte of an array's constructor: the start of a descriptor, or the format code of the items.
func (c *StreamChecker) constructor(array *openValue) (need int) {
	if len(c.token) == 0 {
		return 1
	}
	code := c.token[0]
	f := formats[code]
	array.element = code
	switch {
	case !c.r.checkDepth(array.depth):
	case code == fcDescribed:
		array.depth++
		c.open = append(c.open, openValue{end: array.end, remaining: 1, depth: array.depth})
	case f.name == "":
		c.r.unknownFormat(code)
	case code < fcBinary8: // fixed width
		if f.width == 0 {
			c.r.checkElements(code, array.remaining)
		}
		c.skip = int64(array.remaining) * int64(f.width)
		array.remaining = 0
	}
	return 0
}

// item reads the start of the next item of parent.
func (c *StreamChecker) item(parent *openValue) (need int) {
	code := parent.element
	if !parent.array {
		if len(c.token) == 0 {
			return 1
		}
		code = c.token[0]
		need = 1
	}
	header := c.token[need:]
	width := formats[code].width
	if code >= fcBinary8 {
		need += width // the size
	}
	if code >= fcList8 {
		need += width // the count
	}
	footerKey := c.footer && parent.depth == 1 && parent.remaining%2 == 0
	textKey := footerKey && typeOf[code] == typeText
	if textKey && len(c.token) >= need {
		need += int(min(bigEndian(header[:width]), int64(len(ReservedPrefix))))
	}
	if len(c.token) < need {
		return need
	}
	switch {
	case parent.depth == 0:
		c.r.b = c.token
		// Check that the type of a section's outermost value suits the section. SectionFooter is safe to pass for a body section
		// too, because sectionType then looks only at c.body.
		c.r.sectionType(SectionFooter, c.body)
	case textKey && resemblesReservedKey(header[width:]):
		c.r.reservedKey()
	case footerKey:
		c.r.checkAnnotationKeyType(code)
	}
	parent.remaining--
	c.begin(parent, code, header)
	return 0
}

// begin skips the data of a scalar value, or pushes a compound or described value onto c.open. header holds the bytes after the
// format code that have already been consumed.
func (c *StreamChecker) begin(parent *openValue, code byte, header []byte) {
	f := formats[code]
	switch {
	case !c.r.checkDepth(parent.depth):
	case code == fcDescribed:
		c.open = append(c.open, openValue{end: parent.end, remaining: 2, depth: parent.depth + 1})
	case f.name == "":
		c.r.unknownFormat(code)
	case code < fcBinary8: // fixed width
		c.skip = int64(f.width)
	case code < fcList8: // variable width
		c.skip = bigEndian(header[:f.width]) - int64(len(header[f.width:]))
	default:
		end := c.offset + bigEndian(header[:f.width]) - int64(f.width)
		count := uint32(bigEndian(header[f.width:]))
		if end > parent.end {
			c.r.truncated()
		}
		if isMap := code == fcMap8 || code == fcMap32; isMap && count%2 != 0 {
			c.r.fail(ErrCondDecodeError, "map with an odd number of items")
		}
		isArray := code == fcArray8 || code == fcArray32
		c.open = append(c.open, openValue{end: end, sized: true, remaining: count, depth: parent.depth + 1, array: isArray})
	}
}

// bigEndian decodes a size or count of 1 or 4 bytes.
func bigEndian(b []byte) (n int64) {
	for _, x := range b {
		n = n<<8 | int64(x)
	}
	return n
}
