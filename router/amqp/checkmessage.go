package amqp

import "fmt"

// maxCarried bounds how deep values may nest in messages that are carried on, which nobody here decodes as a whole. Many libraries call themselves for each step.
const maxCarried = 128

var tooDeepToCarry = fmt.Sprintf("nested deeper than %d", maxCarried)

// CheckMessage tells whether a receiver can decode a message: its sections and all that is in them. Many libraries end their whole connection
// over one that they can't, so whoever could publish it would take all subscribers of an address away. What is only wrong by its meaning, such as text that is no
// UTF-8, or a symbol for a string, passes. Of a message that is not whole yet the beginning is checked, as far as its values are. It does not allocate.
func CheckMessage(payload []byte, whole bool) error {
	var s Sections
	r, next := reader{b: payload}, SectionHeader
	for len(r.b) > 0 {
		r.typ, r.field = "message", ""
		x, body := r.sectionKind()
		if x < next && !s.repeats(body) {
			r.outOfOrder()
		}
		r.checkSection(x, body)
		s.body = max(s.body, body)
		if x == SectionFooter {
			s.spans[x].End = len(payload)
		}
		next = x + 1
	}
	if r.err == nil || r.short && !whole {
		return nil
	}
	return r.err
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
	default:
		r.check(0)
	}
}

// enter goes on with items, which were cut off the input, until leave goes back to the rest of that.
func (r *reader) enter(items []byte) (rest []byte) {
	if r.err != nil {
		return nil
	}
	r.inside++
	rest, r.b = r.b, items
	return rest
}

func (r *reader) leave(rest []byte) {
	if r.err == nil && len(r.b) > 0 {
		r.fail(ErrCondDecodeError, "bytes behind the last item")
	}
	if r.err == nil {
		r.inside--
		r.b = rest
	}
}

// types is a set of types that a value may have.
type types uint8

const (
	typeText types = 1 << iota // string or symbol
	typeBinary
	typeUlong
	typeUUID
	typeTimestamp
	typeUint
	typeMessageID = typeUlong | typeUUID | typeBinary | typeText
)

var typeOf = [256]types{
	fcString8: typeText, fcString32: typeText, fcSymbol8: typeText, fcSymbol32: typeText, fcBinary8: typeBinary, fcBinary32: typeBinary, fcUUID: typeUUID,
	fcUlong: typeUlong, fcSmallUlong: typeUlong, fcUlong0: typeUlong, fcUint: typeUint, fcSmallUint: typeUint, fcUint0: typeUint, fcTimestamp: typeTimestamp,
}

func (t types) String() string {
	for i, name := range []string{"string", "binary", "ulong", "uuid", "timestamp", "uint"} {
		if t&(1<<i) != 0 {
			return name
		}
	}
	return "nothing"
}

var propertyTypes = [numProperties]types{
	PropertyMessageID: typeMessageID, PropertyUserID: typeBinary, PropertyTo: typeText, PropertySubject: typeText, PropertyReplyTo: typeText,
	PropertyCorrelationID: typeMessageID, PropertyContentType: typeText, PropertyContentEncoding: typeText, PropertyAbsoluteExpiryTime: typeTimestamp,
	PropertyCreationTime: typeTimestamp, PropertyGroupID: typeText, PropertyGroupSequence: typeUint, PropertyReplyToGroupID: typeText,
}

func (r *reader) checkProperties(n int) {
	for f := range min(PropertyField(n), numProperties) {
		r.field = propertyNames[f]
		r.checkType(propertyTypes[f])
		r.check(1)
	}
	r.field = ""
	for n -= int(numProperties); n > 0 && r.err == nil; n-- {
		r.check(1) // of a version to come
	}
}

// checkType looks at the type of the next value: one of these, or null.
func (r *reader) checkType(of types) {
	if c := r.code(); c != fcNull && typeOf[c]&of == 0 {
		r.wrongType(of.String())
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

// check consumes one value and looks at all that is inside; depth is how many values it is inside of.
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
	if depth > maxCarried {
		r.fail(ErrCondDecodeError, tooDeepToCarry)
	}
	return depth <= maxCarried
}

// checkData is check for a value whose format code is consumed.
func (r *reader) checkData(code byte, depth int) {
	f := formats[code]
	switch {
	case f.name == "":
		r.unknownFormat(code)
	case code < 0xa0:
		r.take(f.width)
	case code < 0xc0:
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
		return // without a constructor, which 1.2 demands and nobody needs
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
	if code < 0xa0 {
		r.take(int(n) * formats[code].width)
		return
	}
	for ; n > 0 && r.err == nil; n-- {
		r.checkData(code, depth)
	}
}
