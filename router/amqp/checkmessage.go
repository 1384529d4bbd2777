package amqp

import "fmt"

// maxCheckDepth limits nesting in forwarded messages. It can be higher than the decoder's limit, MaxDepth, because CheckMessage
// allocates nothing. A limit is still needed because many client libraries decode recursively, and could overflow their stack.
const maxCheckDepth = 128

const reasonNoConstructor = "empty array without an element constructor"

var reasonTooDeep = fmt.Sprintf("nested deeper than %d", maxCheckDepth)

// CheckMessage returns a [*DecodeError] if payload is not a well-formed message (3.2). It checks the order and types of the
// sections and the structure of every value. Many client libraries close the connection when they cannot decode a message, so
// without this check one publisher could disconnect every subscriber. Errors that leave the structure intact are tolerated, such
// as invalid UTF-8 or a symbol in place of a string.
//
// A publisher must not be able to forge the server's annotations, whose keys start with [ReservedPrefix]. Normally an [Edit]
// removes such keys later. CheckMessage rejects the keys that an Edit cannot remove: a reserved key in the footer, and a key that
// is not valid text but that a client could read as reserved.
//
// If complete is false, payload is only the start of a message, and truncation is not an error. CheckMessage does not allocate
// for a valid message.
func CheckMessage(payload []byte, complete bool) error {
	r := reader{b: payload}
	r.checkSections()
	if r.err == nil || (r.incomplete && !complete) {
		return nil
	}
	return r.err
}

func (r *reader) checkSections() {
	var s Sections
	size := len(r.b)
	next := SectionHeader
	for len(r.b) > 0 {
		r.typ = "message"
		r.field = ""
		x, body := r.sectionKind()
		if x < next && !s.repeats(body) {
			r.outOfOrder()
		}
		r.checkSection(x, body)
		s.body = max(s.body, body)
		if x == SectionFooter {
			s.spans[x].End = size
		}
		next = x + 1
	}
}

func (r *reader) checkSection(x Section, body BodyKind) {
	r.sectionType(x, body)
	switch {
	case r.err != nil:
	case x == SectionProperties:
		items, n := r.list()
		rest := r.enter(items)
		r.checkProperties(n)
		r.leave(rest)
	case x == SectionApplicationProperties:
		items, n := r.mapItems()
		rest := r.enter(items)
		r.checkTextKeys(n)
		r.leave(rest)
	case x == SectionDeliveryAnnotations, x == SectionMessageAnnotations, x == SectionFooter:
		items, n := r.mapItems()
		rest := r.enter(items)
		for ; n > 0 && r.err == nil; n -= 2 {
			r.checkAnnotationKey(x)
			r.check(1)
		}
		r.leave(rest)
	default:
		r.check(0)
	}
}

// enter switches the reader's input to the items of a list, map or array. It returns the rest of the outer input, which
// reader.leave restores.
func (r *reader) enter(items []byte) (rest []byte) {
	if r.err != nil {
		return nil
	}
	r.entered++
	rest = r.b
	r.b = items
	return rest
}

func (r *reader) leave(rest []byte) {
	if r.err == nil && len(r.b) > 0 {
		r.fail(ErrCondDecodeError, "trailing bytes after the last item")
	}
	if r.err == nil {
		r.entered--
		r.b = rest
	}
}

// typeSet is a set of AMQP types.
type typeSet uint8

const (
	typeText typeSet = 1 << iota // string or symbol
	typeBinary
	typeUlong
	typeUUID
	typeTimestamp
	typeUint
	typeMessageID = typeUlong | typeUUID | typeBinary | typeText
)

var typeOf = [256]typeSet{
	fcString8: typeText, fcString32: typeText, fcSymbol8: typeText, fcSymbol32: typeText,
	fcBinary8: typeBinary, fcBinary32: typeBinary, fcUUID: typeUUID,
	fcUlong: typeUlong, fcSmallUlong: typeUlong, fcUlong0: typeUlong, fcUint: typeUint,
	fcSmallUint: typeUint, fcUint0: typeUint, fcTimestamp: typeTimestamp,
}

func (t typeSet) String() string {
	for i, name := range []string{"string", "binary", "ulong", "uuid", "timestamp", "uint"} {
		if t&(1<<i) != 0 {
			return name
		}
	}
	return "nothing"
}

var propertyTypes = [numProperties]typeSet{
	PropertyMessageID: typeMessageID, PropertyUserID: typeBinary, PropertyTo: typeText,
	PropertySubject: typeText, PropertyReplyTo: typeText,
	PropertyCorrelationID: typeMessageID, PropertyContentType: typeText, PropertyContentEncoding: typeText,
	PropertyAbsoluteExpiryTime: typeTimestamp,
	PropertyCreationTime:       typeTimestamp, PropertyGroupID: typeText, PropertyGroupSequence: typeUint, PropertyReplyToGroupID: typeText,
}

func (r *reader) checkProperties(n int) {
	for f := range min(PropertyField(n), numProperties) {
		r.field = propertyNames[f]
		r.checkType(propertyTypes[f])
		r.check(1)
	}
	r.field = ""
	for n -= int(numProperties); n > 0 && r.err == nil; n-- {
		r.check(1) // extra fields, from a future version of AMQP
	}
}

// checkType fails unless the next value is null or of an allowed type. It consumes nothing.
func (r *reader) checkType(allowed typeSet) {
	if c := r.code(); c != fcNull && typeOf[c]&allowed == 0 {
		r.wrongType(allowed.String())
	}
}

func (r *reader) checkTextKeys(n int) {
	for ; n > 0 && r.err == nil; n -= 2 {
		if typeOf[r.code()] != typeText {
			r.wrongType(typeText.String())
		}
		r.check(1)
		r.check(1)
	}
}

// check consumes one value, and recursively validates the structure. depth is the value's nesting level.
func (r *reader) check(depth int) {
	c := r.code()
	if r.err != nil || !r.checkDepth(depth) {
		return
	}
	r.b = r.b[1:]
	if c == fcDescribed {
		r.check(depth + 1) // the descriptor
		r.check(depth + 1)
		return
	}
	r.checkData(c, depth)
}

func (r *reader) checkDepth(depth int) bool {
	if depth > maxCheckDepth {
		r.fail(ErrCondDecodeError, reasonTooDeep)
	}
	return depth <= maxCheckDepth
}

// checkData is like check, for a value whose format code has been consumed.
func (r *reader) checkData(code byte, depth int) {
	f := formats[code]
	switch {
	case f.name == "":
		r.unknownFormat(code)
	case code < fcBinary8: // fixed width
		r.take(f.width)
	case code < fcList8: // variable width
		r.sized(f.width)
	default:
		items, n := r.compound(f.width)
		rest := r.enter(items)
		r.checkItemsOf(code, n, depth+1)
		r.leave(rest)
	}
}

func (r *reader) checkItemsOf(code byte, n uint32, depth int) {
	switch code {
	case fcArray8, fcArray32:
		r.checkArray(n, depth)
		return
	case fcMap8, fcMap32:
		if n%2 != 0 {
			r.fail(ErrCondDecodeError, "map with an odd number of items")
		}
	}
	for ; n > 0 && r.err == nil; n-- {
		r.check(depth)
	}
}

func (r *reader) checkArray(n uint32, depth int) {
	if n == 0 && len(r.b) == 0 {
		// Even an empty array must have a constructor, which gives the type of its elements (1.2). Without it, a client would
		// read the next value's first byte as the constructor, and misread everything that follows.
		r.fail(ErrCondDecodeError, reasonNoConstructor)
		return
	}
	for r.code() == fcDescribed && r.err == nil {
		depth++
		r.b = r.b[1:]
		r.check(depth)
	}
	code := r.code()
	if r.err != nil {
		return
	}
	r.b = r.b[1:]
	if !r.checkDepth(depth) || !r.checkElements(code, n) {
		return
	}
	if code < fcBinary8 { // fixed width
		r.take(int(n) * formats[code].width)
		return
	}
	for ; n > 0 && r.err == nil; n-- {
		r.checkData(code, depth)
	}
}
