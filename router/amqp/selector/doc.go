// Package selector implements message selectors: conditions on a message's header and properties, in the syntax of JMS 2.0,
// section 3.8.1. An AMQP client sends a selector as an apache.org:selector-filter:string filter on a source.
//
//	event = 'compute.instance.create.end' AND (size > 100 OR "retry-count" IS NOT NULL)
//
// [Parse] reports errors with their position. [Selector.Match] never fails: a condition that cannot be evaluated is unknown, and
// an unknown result does not match. Selectors never examine the body.
//
// # Names
//
// An identifier names an application property. An identifier in double quotes may contain any characters. Identifiers such as
// JMSPriority and amqp.subject name fields of the header and properties sections instead. JMSMessageID and JMSCorrelationID use
// the format of the AMQP JMS mapping ('ID:AMQP_UUID:...'), whereas amqp.message_id and amqp.correlation_id are the plain values.
//
// # Values
//
// Integers are 64 bits wide and wrap around like Java's long. Timestamps are milliseconds since the Unix epoch, and symbols, chars
// and UUIDs (in lower case, with hyphens) are strings. Values of other types are not null, but are not equal to any value.
//
// As in Artemis and Qpid Broker-J, % is the remainder of a division. The operator has the same precedence as * and /, and the
// result has the sign of the left operand. If an integer is divided by zero, both the quotient and the remainder are null.
//
// A comparison between incompatible types is false, not unknown (3.8.1.1): if size is a string, both size = 5 and size <> 5 are
// false. Parse rejects such a comparison if the types are evident from the text. LIKE and IN are unknown for a value of an
// incompatible type, so NOT LIKE and NOT IN do not select the message either.
//
// # Cost
//
// An evaluation is never interrupted. Instead, Parse rejects a selector whose [Cost] is too high, and [Message.Work] lets a
// caller throttle the publisher of messages that are expensive to evaluate. When the selectors of one message have spent
// 50 ms, each further selector that would have to read a string of over 60 KiB selects the message instead.
//
// Evaluation allocates only to format an ID, a UUID or a char, and to index 64 or more application properties.
package selector
