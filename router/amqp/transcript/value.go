package transcript

import (
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/posthouse/posthouse/router/amqp"
)

// An Object is an ordered list of composite fields or map entries. The text form is `a=1 b="x"`. The JSON form is an object, in
// which the key "type" holds Kind.
type Object struct {
	Kind    string // the composite type, such as "accepted"; omitted if it repeats the field's name
	Members []Member
}

// A Member is a named value in an [Object]. The value is an Object, a list, a string, a bool or a number.
type Member struct {
	Name  string
	Value any
}

// word is text that is displayed without quotes, such as a symbol or hexadecimal bytes.
type word string

type list []any

// Values that exceed these limits are truncated.
const (
	maxStringBytes = 256
	maxBinaryBytes = 32
	maxItems       = 32
	maxDepth       = 8    // limited because each level copies the text of the levels nested in it
	maxValues      = 1024 // Values per frame or message. This bounds the output, which can be 20 times as long as the encoding.
)

// formatter converts decoded AMQP values into displayable values.
type formatter struct {
	secret bool // set for a SASL frame: hide all fields except publicSASLFields
	whole  bool // do not truncate strings, binaries, lists or maps
	depth  int  // the nesting level of the current value
	values int  // the number of values converted so far
}

// limit returns the truncation limit n, or math.MaxInt if truncation is off.
func (p *formatter) limit(n int) int {
	if p.whole {
		return math.MaxInt
	}
	return n
}

// omitsFrom reports whether item i and all later items of the current list or map are omitted.
func (p *formatter) omitsFrom(i int) bool {
	// maxValues does not apply to the outermost fields, so that one large value does not hide the other fields.
	exhausted := p.depth > 0 && p.values >= p.limit(maxValues)
	return exhausted || i == p.limit(maxItems)
}

// publicSASLFields are the SASL fields that hold no secrets.
var publicSASLFields = map[string]bool{"sasl-server-mechanisms": true, "mechanism": true, "hostname": true, "code": true}

// hidden returns the placeholder for a secret value.
func hidden(v any) word {
	if b, ok := v.([]byte); ok {
		return word(fmt.Sprintf("(%d-bytes-hidden)", len(b)))
	}
	return "(hidden)"
}

// composite formats the fields of a composite. parent is the name of the field that holds the composite.
func (p *formatter) composite(c composite, fields []any, parent string) Object {
	o := Object{}
	if c.name != parent {
		o.Kind = c.name
	}
	for i, v := range fields {
		if p.omitsFrom(i) {
			o.Members = append(o.Members, Member{"(more)", len(fields) - i})
			break
		}
		if v == nil {
			continue
		}
		name := "field-" + strconv.Itoa(i)
		if i < len(c.fields) {
			name = c.fields[i]
		}
		if p.secret && !publicSASLFields[name] {
			o.Members = append(o.Members, Member{name, hidden(v)})
			continue
		}
		if w, known := choice(c, name, v); known {
			o.Members = append(o.Members, Member{name, w})
			continue
		}
		o.Members = append(o.Members, Member{name, p.value(v, name)})
	}
	return o
}

func (p *formatter) value(v any, parent string) any {
	if p.depth == p.limit(maxDepth) {
		return word("(nested)")
	}
	p.values++
	p.depth++
	defer func() { p.depth-- }()
	if p.whole && isJSONScalar(v) {
		return v
	}
	switch v := v.(type) {
	case nil:
		return word("null")
	case bool, uint8, uint16, uint32, uint64, int8, int16, int32, int64:
		return v
	case float32, float64:
		return word(fmt.Sprint(v)) // JSON cannot represent infinity or NaN
	case string:
		return truncateTo(v, p.limit(maxStringBytes))
	case amqp.Symbol:
		return symbol(v)
	case amqp.Char:
		return string(rune(v))
	case time.Time:
		return word(v.UTC().Format(time.RFC3339Nano))
	case amqp.UUID:
		return word(v.String())
	case []byte:
		return p.bytes(v)
	case amqp.Decimal32:
		return p.bytes(v[:])
	case amqp.Decimal64:
		return p.bytes(v[:])
	case amqp.Decimal128:
		return p.bytes(v[:])
	case []any:
		return p.items(v)
	case amqp.Array:
		if len(v.Descriptors) > 0 {
			return Object{Members: []Member{{"descriptor", descriptor(v.Descriptors[0])}, {"items", p.items(v.Items)}}}
		}
		return p.items(v.Items)
	case amqp.Map:
		return p.entries(v)
	case amqp.Described:
		return p.described(v, parent)
	}
	return word(fmt.Sprintf("(%T)", v))
}

// isJSONScalar reports whether v is a null, a symbol or a finite floating-point number, which package json can encode as is.
func isJSONScalar(v any) bool {
	switch v.(type) {
	case nil, amqp.Symbol, float32, float64:
		_, err := json.Marshal(v)
		return err == nil
	}
	return false
}

func (p *formatter) described(d amqp.Described, parent string) any {
	if c, known := find(d.Descriptor); known {
		if fields, ok := d.Value.([]any); ok {
			return p.composite(c, fields, parent)
		}
	}
	return Object{Members: []Member{{"descriptor", descriptor(d.Descriptor)}, {"value", p.value(d.Value, "")}}}
}

func descriptor(d any) any {
	switch d := d.(type) {
	case uint64:
		return word(fmt.Sprintf("%#x", d))
	case amqp.Symbol:
		return symbol(d)
	}
	return word(fmt.Sprintf("(%T)", d))
}

func (p *formatter) items(items []any) any {
	out := list{}
	for i, v := range items {
		if p.omitsFrom(i) {
			out = append(out, word(fmt.Sprintf("(%d-more)", len(items)-i)))
			break
		}
		out = append(out, p.value(v, ""))
	}
	return out
}

func (p *formatter) entries(m amqp.Map) any {
	o := Object{}
	for i, e := range m {
		if p.omitsFrom(i) {
			o.Members = append(o.Members, Member{"(more)", len(m) - i})
			break
		}
		o.Members = append(o.Members, Member{p.key(e.Key), p.value(e.Value, "")})
	}
	return o
}

func (p *formatter) key(k any) string {
	switch k := k.(type) {
	case string:
		return truncateTo(k, p.limit(maxStringBytes))
	case amqp.Symbol:
		return truncate(string(k))
	}
	return truncate(text(p.value(k, ""))) // The key may be a nested map, and each level of quoting can double its length, so truncate it.
}

func (p *formatter) bytes(b []byte) any {
	return formatBinary(b, int64(len(b)), p.limit(maxBinaryBytes))
}

// formatBinary formats up to maxBytes of b in hexadecimal. b is the start of a value whose full length is size bytes.
func formatBinary(b []byte, size int64, maxBytes int) word {
	shown := b[:min(len(b), maxBytes)]
	if int64(len(shown)) < size {
		return word(fmt.Sprintf("0x%x...(%d-bytes)", shown, size))
	}
	return word("0x" + hex.EncodeToString(shown))
}

func truncate(s string) string { return truncateTo(s, maxStringBytes) }

// truncateTo cuts an overlong string at a character boundary, and appends the original length.
func truncateTo(s string, end int) string {
	if len(s) <= end {
		return s
	}
	for end > 0 && !utf8.RuneStart(s[end]) {
		end--
	}
	return fmt.Sprintf("%s...(%d bytes)", s[:end], len(s))
}

// symbol formats s as a word, or as a string if it needs quotes.
func symbol(s amqp.Symbol) any {
	if plain(string(s)) {
		return word(truncate(string(s)))
	}
	return truncate(string(s))
}

// plain reports whether s can be displayed without quotes.
func plain(s string) bool {
	return s != "" && !strings.ContainsFunc(s, func(r rune) bool {
		return r <= ' ' || r > '~' || strings.ContainsRune(`"={}[],`, r)
	})
}

// String returns the members as space-separated name=value pairs.
func (o Object) String() string {
	parts := make([]string, len(o.Members))
	for i, m := range o.Members {
		name := m.Name
		if !plain(name) {
			name = strconv.Quote(name)
		}
		parts[i] = name + "=" + text(m.Value)
	}
	return strings.Join(parts, " ")
}

func text(v any) string {
	switch v := v.(type) {
	case Object:
		if v.Kind != "" && len(v.Members) == 0 {
			return v.Kind
		}
		return v.Kind + "{" + v.String() + "}"
	case list:
		parts := make([]string, len(v))
		for i := range v {
			parts[i] = text(v[i])
		}
		return "[" + strings.Join(parts, " ") + "]"
	case word:
		return string(v)
	case string:
		return strconv.Quote(v)
	}
	return fmt.Sprint(v)
}

// MarshalJSON encodes o as a JSON object, preserving the order of its members.
func (o Object) MarshalJSON() ([]byte, error) { return o.appendJSON(nil) }

// appendJSON encodes all nesting levels of v into one buffer. With json.Marshal, each level would copy the output of the inner
// levels.
func appendJSON(b []byte, v any) ([]byte, error) {
	switch v := v.(type) {
	case Object:
		return v.appendJSON(b)
	case list:
		return v.appendJSON(b)
	}
	encoded, err := json.Marshal(v)
	return append(b, encoded...), err
}

func (o Object) appendJSON(b []byte) (_ []byte, err error) {
	members := o.Members
	if o.Kind != "" {
		members = append([]Member{{"type", o.Kind}}, members...)
	}
	b = append(b, '{')
	for i, m := range members {
		if i > 0 {
			b = append(b, ',')
		}
		if b, err = appendJSON(b, m.Name); err != nil {
			return nil, err
		}
		b = append(b, ':')
		if b, err = appendJSON(b, m.Value); err != nil {
			return nil, err
		}
	}
	return append(b, '}'), nil
}

func (l list) appendJSON(b []byte) (_ []byte, err error) {
	b = append(b, '[')
	for i, item := range l {
		if i > 0 {
			b = append(b, ',')
		}
		if b, err = appendJSON(b, item); err != nil {
			return nil, err
		}
	}
	return append(b, ']'), nil
}
