// Package transcript renders AMQP frames and messages as text or JSON, using the field names of the specification.
//
// It shows only fields that were sent, without filling in defaults. The output is safe to display: long values are
// truncated, control characters are escaped, and SASL frames reveal only mechanisms, the host name, the outcome code
// and sizes, never challenges or responses.
package transcript
