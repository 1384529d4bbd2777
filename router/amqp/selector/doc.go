// Package selector implements message selectors: conditions on a message's header and properties, in the syntax of JMS
// 2.0, section 3.8.1. AMQP clients send one as an apache.org:selector-filter:string filter on a source.
//
//	event = 'compute.instance.create.end' AND (size > 100 OR "retry-count" IS NOT NULL)
//
// [Parse] reports errors with their position. [Selector.Match] never fails: a condition that cannot be evaluated is
// unknown, and an unknown result does not match. Selectors never examine the body.
//
// # Names
//
// An identifier names an application property. In double quotes it may contain any characters. Identifiers such as
// JMSPriority and amqp.subject name header and properties fields instead. JMSMessageID and JMSCorrelationID use the
// format of the AMQP JMS mapping ('ID:AMQP_UUID:...'), whereas amqp.message_id and amqp.correlation_id are the plain
// values.
//
// # Values
//
// Integers are 64 bits wide and wrap around like Java's long. Timestamps are milliseconds since the Unix epoch, and
// symbols are strings. Values of other types, and strings longer than [MaxValueLength], are not null but equal nothing.
//
// As in Artemis and Qpid Broker-J, % is the remainder of a division. It binds like * and /, and has the sign of its
// left operand. An integer divided by zero is null, and so is its remainder.
//
// A comparison between incompatible types is false, not unknown (3.8.1.1): if size is a string, both size = 5 and size
// <> 5 are false. Parse rejects such a comparison if the types are evident from the text. LIKE and IN are unknown for
// a value of another type, so NOT LIKE and NOT IN do not select it either.
//
// # Cost
//
// Evaluation is never cut short. Parse refuses one whose [Cost] is too high, and [Message.Work] lets a caller
// slow down the publisher of costly messages. Evaluation allocates only to format a message-id or correlation-id, and to
// index 64 or more application properties.
package selector
