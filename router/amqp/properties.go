package amqp

// PropertyField is the position of a field in the properties section (3.2.4).
type PropertyField int

const (
	PropertyMessageID PropertyField = iota
	PropertyUserID
	PropertyTo
	PropertySubject
	PropertyReplyTo
	PropertyCorrelationID
	PropertyContentType
	PropertyContentEncoding
	PropertyAbsoluteExpiryTime
	PropertyCreationTime
	PropertyGroupID
	PropertyGroupSequence
	PropertyReplyToGroupID
	numProperties
)

// AnnotationAppID is a message annotation that holds the name of the publishing application. If a message's group-id equals this
// name, the message does not belong to a message group.
//
// RabbitMQ converts the app_id of AMQP 0-9-1 to a group-id, which would put all of an application's messages in one group. A
// broker rule cannot remove that group-id, because properties must not change in transit (3.2), so the rule sets this annotation
// instead.
const AnnotationAppID Symbol = "x-opt-app-id"

// Properties is the decoded properties section of a message (3.2.4). An absent string decodes as ""; use [Sections.Property] to
// distinguish an absent string from an empty string.
type Properties struct {
	MessageID          any // nil, uint64, UUID, []byte or string
	UserID             []byte
	To                 string
	Subject            string
	ReplyTo            string
	CorrelationID      any // nil, uint64, UUID, []byte or string
	ContentType        Symbol
	ContentEncoding    Symbol
	AbsoluteExpiryTime Optional[int64] // milliseconds since the Unix epoch
	CreationTime       Optional[int64] // milliseconds since the Unix epoch
	GroupID            string
	GroupSequence      Optional[uint32]
	ReplyToGroupID     string
}

var propertyNames = [numProperties]string{
	"message-id", "user-id", "to", "subject", "reply-to", "correlation-id", "content-type", "content-encoding",
	"absolute-expiry-time", "creation-time", "group-id", "group-sequence", "reply-to-group-id",
}

// String returns the field's name in the specification.
func (f PropertyField) String() string {
	if f < 0 || f >= numProperties {
		return "unknown"
	}
	return propertyNames[f]
}

// Append appends the encoded section to b.
func (p *Properties) Append(b []byte) []byte {
	w := begin(b, CodeProperties)
	w.value(p.MessageID)
	w.binary(p.UserID)
	w.string(p.To)
	w.string(p.Subject)
	w.string(p.ReplyTo)
	w.value(p.CorrelationID)
	w.symbol(p.ContentType)
	w.symbol(p.ContentEncoding)
	w.optTimestamp(p.AbsoluteExpiryTime)
	w.optTimestamp(p.CreationTime)
	w.string(p.GroupID)
	w.optUint(p.GroupSequence)
	w.string(p.ReplyToGroupID)
	return w.end()
}

// AppendPropertiesWith appends the properties section of s to b, with the given field replaced by value. A nil value clears the
// field. The other fields keep their encoding. Use the result only to build a new message, because the properties of a forwarded
// message must not change (3.2).
func (s *Sections) AppendPropertiesWith(b []byte, field PropertyField, value Raw) ([]byte, error) {
	out, at := beginCompound(appendDescriptor(b, CodeProperties), fcList8)
	for f := range numProperties {
		v, err := s.Property(f)
		if err != nil {
			return b, err
		}
		if f == field {
			v = value
		}
		if v == nil {
			out = AppendValue(out, nil)
		}
		out = append(out, v...)
	}
	return endCompound(out, at, int(numProperties), fcList32), nil
}

func (p *Properties) decode(r *reader) {
	f := r.composite("properties", CodeProperties)
	p.MessageID = f.messageID("message-id")
	p.UserID = f.bytes("user-id")
	p.To = f.stringOr("to")
	p.Subject = f.stringOr("subject")
	p.ReplyTo = f.stringOr("reply-to")
	p.CorrelationID = f.messageID("correlation-id")
	p.ContentType = f.symbolOr("content-type", "")
	p.ContentEncoding = f.symbolOr("content-encoding", "")
	p.AbsoluteExpiryTime = f.optTimestamp("absolute-expiry-time")
	p.CreationTime = f.optTimestamp("creation-time")
	p.GroupID = f.stringOr("group-id")
	p.GroupSequence = f.optUint("group-sequence")
	p.ReplyToGroupID = f.stringOr("reply-to-group-id")
	f.done(r)
}

// messageID reads one of the four message-id types (3.2.11 to 3.2.14).
func (f *fields) messageID(field string) any {
	if !f.has(field) {
		return nil
	}
	start := f.code()
	switch v := f.value(0).(type) {
	case uint64, UUID, []byte, string:
		return v
	}
	f.invalid("expected ulong, uuid, binary or string, found " + typeName(start))
	return nil
}
