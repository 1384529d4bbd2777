// Package selector is message selectors: conditions on a message's header and properties, in the language of JMS 2.0 (3.8.1). AMQP
// clients send them as the filter apache.org:selector-filter:string of a source.
//
//	event = 'compute.instance.create.end' AND (size > 100 OR "retry-count" IS NOT NULL)
//
// # What it owns
//
// The language: [Parse] says what is wrong with a text, and where. [Selector.Match] then never fails: what can't be answered is
// unknown, and what is unknown is not selected. It never looks at a body.
//
// # Names
//
// A name is that of an application property. In double quotes it may have any characters. Names in JMS and amqp. are fields of the
// message (see names): JMSMessageID and JMSCorrelationID read as the AMQP JMS mapping writes them ('ID:AMQP_UUID:...'),
// amqp.message_id and amqp.correlation_id as the publisher wrote them.
//
// # Values
//
// All integers are 64 bits wide and wrap around, as Java's long; timestamps are milliseconds since the Unix epoch; symbols are
// strings. Values of other types, and strings longer than [MaxLength], are not null, and equal to nothing.
//
// Values of unlike types are neither equal nor unequal: with a string, size = 5 and size <> 5 are both false, not unknown
// (3.8.1.1). What can never be true for this reason alone, and can be seen in the text, is an error of Parse: a selector that
// selects nothing helps nobody.
//
// # Cost
//
// A selector is evaluated for every message of an address, so this allocates nothing, but for ids that are rendered and longer than
// usual. The application properties are walked over once, however often they are named. What a Match keeps in mind is on its
// stack, so a Selector is never written to and serves any number of goroutines. The limits on length, names, nesting and what patterns
// may take bound time and memory, whatever the text is and the message.
package selector
