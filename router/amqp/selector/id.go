package selector

import (
	"bytes"
	"fmt"
	"strconv"

	"github.com/posthouse/posthouse/router/amqp"
)

// plainID formats a message-id or correlation-id as text.
func plainID(r amqp.Raw) value {
	if r.IsNull() {
		return value{}
	}
	if id, ok := r.Binary(); ok {
		return ofText(id)
	}
	if id, ok := r.Uint64(); ok {
		return ofText(strconv.AppendUint(nil, id, 10))
	}
	if id, ok := r.Int64(); ok {
		return ofText(strconv.AppendInt(nil, id, 10)) // AMQP forbids a signed ID, but some clients send one
	}
	return decodeValue(r)
}

// jmsID formats a message-id or correlation-id according to the AMQP JMS mapping (3.2.1.1):
//
//   - An ID that is not a string gets a type prefix, such as "ID:AMQP_UUID:".
//   - A string that already begins with a type prefix is escaped with "ID:AMQP_STRING:".
//   - A string that does not begin with "ID:" gets the argument noPrefix prepended, which is "ID:AMQP_NO_PREFIX:" for a
//     message-id, and empty for a correlation-id.
func jmsID(r amqp.Raw, noPrefix string) value {
	if r.IsNull() {
		return value{}
	}
	if id, ok := r.Text(); ok {
		return ofText(prefixStringID(id, noPrefix))
	}
	if id, ok := r.Uint64(); ok {
		return ofText(fmt.Appendf(nil, "ID:AMQP_ULONG:%d", id))
	}
	if id, ok := r.UUID(); ok {
		return ofText(fmt.Appendf(nil, "ID:AMQP_UUID:%v", id))
	}
	if id, ok := r.Binary(); ok {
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
