package selector

import (
	"bytes"
	"fmt"

	"github.com/posthouse/posthouse/router/amqp"
)

// plainID is a message-id or correlation-id as text.
func plainID(r amqp.Raw) value {
	if v := read(r); v.kind == null || v.kind == text || len(r) > MaxLength {
		return v
	}
	v, _ := r.Value()
	if b, ok := v.([]byte); ok {
		return ofText(b)
	}
	return ofText(fmt.Append(nil, v))
}

// jmsID is the same as the AMQP JMS mapping has it (3.2.1.1): a type other than string is said in front, and a string that could be taken
// for such an id, or for none, has a mark too.
func jmsID(r amqp.Raw, unmarked string) value {
	v := read(r)
	if v.kind == null || len(r) > MaxLength {
		return v
	}
	if v.kind == text {
		return ofText(markText(v.s, unmarked))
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

func markText(id []byte, unmarked string) []byte {
	if !bytes.HasPrefix(id, []byte("ID:")) {
		if unmarked == "" {
			return id
		}
		return append([]byte(unmarked), id...)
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
