// Package transcript renders AMQP frames and messages as text or JSON, using the field names of the specification.
//
// The output shows only the fields that were sent, without filling in defaults, and is safe to display. Long values are
// truncated, and control characters are escaped. SASL frames reveal only mechanisms, the host name, the outcome code and sizes,
// never challenges or responses.
package transcript
