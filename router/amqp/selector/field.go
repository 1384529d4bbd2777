package selector

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// field identifies a value that comes from the header or properties section.
type field uint8

const (
	durable field = iota
	deliveryMode
	priority
	ttl
	firstAcquirer
	deliveryCount
	redelivered
	jmsMessageID
	jmsCorrelationID
	messageID
	correlationID
	userID
	to
	subject
	replyTo
	contentType
	contentEncoding
	expiry
	creation
	groupID
	groupSequence
	replyToGroupID
	numFields
)

// fieldNames maps identifiers to fields. The map has the identifiers that JMS defines, and an identifier in the style of the Qpid
// brokers for each field of the header and properties sections.
var fieldNames = map[string]field{
	"JMSMessageID":     jmsMessageID,
	"JMSCorrelationID": jmsCorrelationID,
	"JMSTimestamp":     creation,
	"JMSPriority":      priority,
	"JMSDeliveryMode":  deliveryMode,
	"JMSType":          subject,
	"JMSExpiration":    expiry,
	"JMSRedelivered":   redelivered,
	"JMSDestination":   to,
	"JMSReplyTo":       replyTo,
	"JMSXGroupID":      groupID,
	"JMSXGroupSeq":     groupSequence,
	"JMSXUserID":       userID,

	"amqp.durable":              durable,
	"amqp.delivery_mode":        deliveryMode,
	"amqp.priority":             priority,
	"amqp.ttl":                  ttl,
	"amqp.first_acquirer":       firstAcquirer,
	"amqp.delivery_count":       deliveryCount,
	"amqp.redelivered":          redelivered,
	"amqp.message_id":           messageID,
	"amqp.correlation_id":       correlationID,
	"amqp.user_id":              userID,
	"amqp.to":                   to,
	"amqp.subject":              subject,
	"amqp.reply_to":             replyTo,
	"amqp.content_type":         contentType,
	"amqp.content_encoding":     contentEncoding,
	"amqp.absolute_expiry_time": expiry,
	"amqp.creation_time":        creation,
	"amqp.group_id":             groupID,
	"amqp.group_sequence":       groupSequence,
	"amqp.reply_to_group_id":    replyToGroupID,
}

// reserved reports whether name is reserved for message fields, and so cannot be an application property. The reserved names
// begin with "amqp.", or with "JMS" and a capital letter. As in JMS, the prefixes JMSX and JMS_ are not reserved.
func reserved(name string) bool {
	rest, jms := strings.CutPrefix(name, "JMS")
	return strings.HasPrefix(name, "amqp.") || (jms && rest != "" && 'A' <= rest[0] && rest[0] <= 'Z' && rest[0] != 'X')
}

var persistent, nonPersistent = []byte("PERSISTENT"), []byte("NON_PERSISTENT")

func (m *Message) decodeField(f field) value {
	switch f {
	case durable, deliveryMode, priority, ttl, firstAcquirer, deliveryCount:
		return m.header(f)
	case redelivered: // Always false, because selectors are evaluated only when a message is published.
		return ofBool(false)
	case jmsMessageID:
		return jmsID(m.raw(amqp.PropertyMessageID), "ID:AMQP_NO_PREFIX:")
	case jmsCorrelationID:
		return jmsID(m.raw(amqp.PropertyCorrelationID), "")
	case messageID:
		return plainID(m.raw(amqp.PropertyMessageID))
	case correlationID:
		return plainID(m.raw(amqp.PropertyCorrelationID))
	case userID:
		return m.user()
	case to:
		return m.read(amqp.PropertyTo)
	case subject:
		return m.read(amqp.PropertySubject)
	case replyTo:
		return m.read(amqp.PropertyReplyTo)
	case contentType:
		return m.read(amqp.PropertyContentType)
	case contentEncoding:
		return m.read(amqp.PropertyContentEncoding)
	case creation:
		return m.read(amqp.PropertyCreationTime)
	case groupID:
		return m.read(amqp.PropertyGroupID)
	case groupSequence:
		return m.read(amqp.PropertyGroupSequence)
	case replyToGroupID:
		return m.read(amqp.PropertyReplyToGroupID)
	case expiry:
		if v := m.read(amqp.PropertyAbsoluteExpiryTime); v.kind != null {
			return v
		}
		return ofInt(0) // JMS uses 0 for "never expires"
	}
	return value{}
}

func (m *Message) raw(f amqp.PropertyField) amqp.Raw {
	r, _ := m.sections.Property(f)
	return r
}

func (m *Message) read(f amqp.PropertyField) value { return decodeValue(m.raw(f)) }

func (m *Message) header(f field) value {
	h, err := m.sections.Header()
	if err != nil {
		return value{}
	}
	switch f {
	case durable:
		return ofBool(h.Durable)
	case deliveryMode:
		if h.Durable {
			return ofText(persistent)
		}
		return ofText(nonPersistent)
	case priority:
		return ofInt(int64(h.Priority))
	case ttl:
		if h.TTL.Set {
			return ofInt(int64(h.TTL.Value))
		}
	case firstAcquirer:
		return ofBool(h.FirstAcquirer)
	case deliveryCount:
		return ofInt(int64(h.DeliveryCount))
	}
	return value{}
}

func (m *Message) user() value {
	if id, ok := m.raw(amqp.PropertyUserID).Binary(); ok {
		return ofText(id)
	}
	return value{}
}
