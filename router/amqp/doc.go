// Package amqp encodes and decodes AMQP 1.0: the type system (part 1 of the OASIS specification), frames and performatives (part
// 2), messages, termini and delivery states (part 3), the transaction types (part 4), and SASL frames (part 5). Section numbers
// in this package, such as 2.7.3, refer to the specification.
//
// The package validates single frames and messages: mandatory fields, field types and defaults. Protocol state, such as whether a
// frame is allowed at this point, belongs to package endpoint. There is no global state, so functions are safe for concurrent use
// on distinct values.
//
// # Terms
//
// The first eight terms come from the specification, and the others are this package's own.
//
//   - format code: the byte that gives a value's type and encoding (1.2). The constants begin with "fc".
//   - descriptor: a number or symbol in front of a value that says what the value means. Together they are a "described" value.
//   - constructor: a format code with any descriptors. All items of an array share one constructor.
//   - compound, composite: a compound is a list, a map or, in this package, an array. A composite is a described list whose items
//     are named fields, such as [Header].
//   - performative: the composite at the start of a frame's body, such as [Attach] or [Transfer].
//   - terminus: the [Source] or [Target] of a link.
//   - section: one of the described values that make up a message, such as the header or the properties ([Section]).
//   - bare message: the properties, application properties and body, which must not change in transit (3.2).
//   - payload: an encoded message, or the part of it that one transfer frame carries.
//   - scan, check: [Sections.Scan] locates the sections and verifies only their types and order. [CheckMessage] also verifies the
//     structure of every value.
//   - head, tail: for an [Edit], the head is the header, delivery annotations and message annotations, and the tail is the rest
//     ([Sections.Tail]). For [Sections.ScanHead], the head is longer: it has all sections before the body.
//   - reserved annotation: an annotation whose key begins with [ReservedPrefix]. Only the server may add such an annotation.
//   - footprint: an estimate of the memory that a decoded value uses, which can be many times the encoded size.
//   - zero-width element: an array item that is encoded in zero bytes, because the constructor implies the value, such as null.
//
// # Decoding
//
// Decoders accept every encoding of every type and are safe for untrusted input. They do not panic, do not allocate based on a
// claimed length, and reject nesting beyond [MaxDepth]. A decoding error is a [*DecodeError], which names the type and field and
// carries the condition to send to the peer.
//
// Decoding a value, and any traversal of the result, takes time and memory linear in the encoded size. That holds because decoded
// values share no parts, and because one input may have at most 1,024 array items that are encoded in zero bytes.
//
// Decoders are lenient where clients differ. A composite may have fewer or more fields than specified, an unknown described type
// is preserved as [Described], a single symbol or a list can stand for an array of symbols, and the keys of a fields map may be
// strings.
//
// An absent field decodes to its default. If absence means something different from every value, the field is an [Optional].
//
// Decoded values do not alias the input, except on the hot path: the payload and delivery-tag of a [Transfer], the body of a
// [Frame], and the slices returned by [Sections], [MapReader] and [Raw]. Transfer, Flow and Disposition decode into the caller's
// struct without allocating, unless they carry maps or errors.
//
// # Encoding
//
// Encoders append to a slice and return the extended slice. They choose the shortest encoding and omit trailing null fields.
// Invalid UTF-8 in strings and non-ASCII characters in symbols are replaced. Encoding a Go type that is not in the table below is
// a programming error and panics.
//
// # Values
//
// Wherever a value has type any, AMQP types map to Go types as follows:
//
//	null                     nil
//	boolean                  bool
//	ubyte ushort uint ulong  uint8 uint16 uint32 uint64
//	byte short int long      int8 int16 int32 int64 (int encodes as long)
//	float double             float32 float64
//	decimal32/64/128         Decimal32 Decimal64 Decimal128
//	char                     Char
//	timestamp                time.Time (UTC, millisecond precision)
//	uuid                     UUID
//	binary                   []byte
//	string                   string
//	symbol                   Symbol
//	list                     []any
//	map                      Map (map[Symbol]any and map[string]any also encode, with sorted keys)
//	array                    Array ([]Symbol and []string also encode)
//	described                Described
//
// # Messages
//
// A message can be forwarded without being decoded. [Sections] locates the message's sections, and [Edit] writes a new header and
// annotations in front of the unchanged remainder. [Message] is the fully decoded form, for tools and tests.
package amqp
