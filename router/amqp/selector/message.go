package selector

import (
	"hash/maphash"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// A Message is a message to which any number of selectors can be applied. The selectors share the decoding: each field is
// decoded, and the application properties are scanned, at most once and on first use. A Message is not safe for concurrent use.
type Message struct {
	sections amqp.Sections // a copy, so that the caller's Sections need not move to the heap
	names    []string      // the application property names in the selector being evaluated
	work     time.Duration
	gaveUp   bool // the selector being evaluated has skipped a condition; see mayRead

	decoded [numFields]bool
	fields  [numFields]value

	// The application properties are indexed in a hash table with linear probing. A Go map would allocate for every message, and
	// would be many times as large as a message that consists of tiny properties.
	unread amqp.MapReader // the properties not yet in the table, which lookups fill on demand
	slots  int            // the size of the table; 0 until the first lookup
	small  [96]property
	large  []property // the table, if it does not fit in small
}

// property locates an application property within the application-properties section. The zero value is a free slot.
type property struct {
	keyAt uint32 // the offset of the encoded key; the value follows the key
	kind  kind   // text for a string or symbol that has been validated, other for a value that is not comparable, or else null
}

// hashSeed is random, so that a publisher cannot choose keys that collide.
var hashSeed = maphash.MakeSeed()

// NewMessage returns a Message for the scanned sections of an AMQP message. The body is not examined and may be missing.
func NewMessage(sections *amqp.Sections) Message { return Message{sections: *sections} }

// Work returns the estimated processor time that all selectors so far have spent on the message. The estimate is deterministic:
// it depends only on the message and the selectors.
func (m *Message) Work() time.Duration { return m.work }

// mayRead reports whether a condition may read the given number of bytes of a string, which takes up to the given work.
// If not, the selector that is being evaluated selects the message.
func (m *Message) mayRead(length int, work time.Duration) bool {
	isAffordable := length <= longString || m.work+work <= maxLongWork
	m.gaveUp = m.gaveUp || !isAffordable
	return isAffordable
}

func (m *Message) field(f field) value {
	if !m.decoded[f] {
		m.decoded[f] = true
		m.fields[f] = m.decodeField(f)
		m.work += scanWork * time.Duration(len(m.sections.Bytes(amqp.SectionHeader))+len(m.sections.Bytes(amqp.SectionProperties)))
	}
	return m.fields[f]
}

func (m *Message) property(name string) value {
	section := m.sections.Bytes(amqp.SectionApplicationProperties)
	if m.slots == 0 {
		m.startTable()
	}
	p, valueAt := findProperty(m.table(), section, name, maphash.String(hashSeed, name))
	if p.keyAt == 0 {
		p, valueAt = m.readUntil(section, name)
	}
	if p == nil {
		return value{}
	}
	raw := amqp.Raw(section[valueAt:])
	// Decoding a string validates every byte, so p.kind caches the result to avoid repeating that work for each selector.
	switch p.kind {
	case text:
		s, _ := raw.UncheckedText()
		return ofText(s)
	case other:
		return value{kind: other}
	}
	v := decodeValue(raw)
	if _, size := raw.UncheckedText(); size > 0 || v.kind == other {
		p.kind = v.kind
	} else if v.kind == text {
		m.work += formatWork
	}
	return v
}

func (m *Message) table() []property {
	if m.large != nil {
		return m.large
	}
	return m.small[:m.slots]
}

// startTable creates an empty hash table, and adds the work of indexing all application properties to m.work.
func (m *Message) startTable() {
	const minEntryBytes = 3 // the smallest encoded entry: an empty key and a null value
	m.unread = m.sections.Map(amqp.SectionApplicationProperties)
	count, size := m.unread.Remaining()
	m.work += entryWork*time.Duration(min(count, size)) + scanWork*time.Duration(size)
	m.slots = min(count, size/minEntryBytes)*3/2 + 1 // At least one slot always stays free, so that probing terminates.
	if m.slots > len(m.small) {
		m.large = make([]property, m.slots)
	}
}

// readUntil adds unread properties to the table until it finds the property with the given name. It returns that property's slot
// and the offset of the value, or nil if there is no such property. If a key occurs twice, the first occurrence wins.
func (m *Message) readUntil(section []byte, name string) (p *property, valueAt int) {
	for m.unread.Next() {
		key, keySize := m.unread.Key().UncheckedText()
		if keySize == 0 {
			continue
		}
		_, following := m.unread.Remaining()
		valueAt = len(section) - following - len(m.unread.Value())
		p, _ = findProperty(m.table(), section, key, maphash.Bytes(hashSeed, key))
		if p.keyAt == 0 {
			*p = property{keyAt: uint32(valueAt - keySize)}
		}
		if string(key) == name {
			return p, valueAt
		}
	}
	m.unread = amqp.MapReader{} // Clear the exhausted reader. If the map is malformed, the reader would allocate an error at each lookup.
	return nil, 0
}

// findProperty returns the slot of the named property and the offset of the property's value. If the property is not in the
// table, findProperty returns the free slot where the property belongs.
func findProperty[T string | []byte](table []property, section []byte, name T, hash uint64) (p *property, valueAt int) {
	slots := uint32(len(table))
	for i := uint32(hash) % slots; ; i = (i + 1) % slots {
		p = &table[i]
		if p.keyAt == 0 {
			return p, 0
		}
		if key, size := amqp.Raw(section[p.keyAt:]).UncheckedText(); string(key) == string(name) {
			return p, int(p.keyAt) + size
		}
	}
}
