package selector

import (
	"bytes"
	"fmt"

	"github.com/posthouse/posthouse/router/amqp"
)

// plainID formats a message-id or correlation-id as text.
func plainID(r amqp.Raw) value {
	if v := decodeValue(r); v.kind == null || v.kind == text || len(r) > MaxValueLength {
		return v
	}
	v, _ := r.Value()
	if b, ok := v.([]byte); ok {
		return ofText(b)
	}
	return ofText(fmt.Append(nil, v))
}

// jmsID formats a message-id or correlation-id according to the AMQP JMS mapping (3.2.1.1):
//
//   - An ID that is not a string gets a type prefix, such as "ID:AMQP_UUID:".
//   - A string that already begins with a type prefix is escaped with "ID:AMQP_STRING:".
//   - A string that does not begin with "ID:" gets the argument noPrefix prepended, which is "ID:AMQP_NO_PREFIX:" for a
//     message-id, and empty for a correlation-id.
func jmsID(r amqp.Raw, noPrefix string) value {
	v := decodeValue(r)
	if v.kind == null || len(r) > MaxValueLength {
		return v
	}
	if v.kind == text {
		return ofText(prefixStringID(v.s, noPrefix))
	}
	switch id, _ := r.Value(); id := id.(type) {
	case uint64:
		return ofText(fmt.Appendf(nil, "ID:AMQP_ULONG:%d", id))
	case amqp.UUID:
		return ofText(fmt.Appendf(nil, "ID:AMQP_UUID:%v", id))
	case []byte:
		return ofText(fmt.Appendf(nil, "ID:AMQP_BINARY:%X", id))
	}
	return value{kind: other}
}

var idTypes = [][]byte{[]byte("BINARY:"), []byte("UUID:"), []byte("ULONG:"), []byte("STRING:"), []byte("NO_PREFIX:")}

func prefixStringID(id []byte, noPrefix string) []byte {
	if !bytes.HasPrefix(id, []byte("ID:")) {
		if noPrefix == "" {
			return id
		}
		return append([]byte(noPrefix), id...)
	}
	if rest, typed := bytes.CutPrefix(id, []byte("ID:AMQP_")); typed {
		for _, t := range idTypes {
			if bytes.HasPrefix(rest, t) {
				return append([]byte("ID:AMQP_STRING:"), id...)
			}
		}
	}
	return id
}
