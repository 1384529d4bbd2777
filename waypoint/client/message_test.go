package client

import (
	"bytes"
	"reflect"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestDecodeSharedAgreesWithDecode(t *testing.T) {
	body := [][]byte{[]byte("order")}
	for name, m := range map[string]amqp.Message{
		"only a body":            {Data: body},
		"no body":                {Header: &amqp.Header{Durable: true}},
		"empty body":             {Data: [][]byte{{}}},
		"two sections":           {Header: &amqp.Header{Durable: true}, Data: [][]byte{[]byte("or"), []byte("der")}},
		"footer":                 {Data: body, Footer: amqp.Map{{Key: amqp.Symbol("x-sum"), Value: "7"}}},
		"undecodable annotation": {Data: body, MessageAnnotations: amqp.Map{{Key: amqp.Symbol("x-a"), Value: amqp.Map{{Key: []any{"list"}}}}}},
	} {
		encoded := m.Append(nil)
		for length := range len(encoded) + 1 {
			want, wantErr := Decode(encoded[:length])
			got, err := decodeShared(encoded[:length])
			if !reflect.DeepEqual(got, want) || (err == nil) != (wantErr == nil) {
				t.Errorf("%s, first %d bytes: got %+v, %v; want %+v, %v", name, length, got, err, want, wantErr)
			}
		}
	}
}

func TestDecodeSharedDoesNotCopyTheBody(t *testing.T) {
	encoded := (&amqp.Message{Data: [][]byte{[]byte("first"), []byte("second")}}).Append(nil)
	m, err := decodeShared(encoded)
	if err != nil {
		t.Fatal(err)
	}
	first := m.Data[0]
	if &first[0] != &encoded[bytes.Index(encoded, first)] {
		t.Error("the first section is a copy")
	}
	if cap(first) != len(first) {
		t.Error("appending to the first section would overwrite the second")
	}
}
