package wire

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// Unwrap ignores a format marker in the message annotations, which clients control, and rejects malformed wrappers.
func TestUnwrap(t *testing.T) {
	mark := func(v any) amqp.Map { return amqp.Map{{Key: AnnotationFormat, Value: v}} }
	for what, x := range map[string]struct {
		m     amqp.Message
		wraps bool
		fails bool
	}{
		"none":               {amqp.Message{Data: [][]byte{{1}}}, false, false},
		"one":                {amqp.Message{DeliveryAnnotations: mark(uint32(9)), Data: [][]byte{{1}}}, true, false},
		"format 0":           {amqp.Message{DeliveryAnnotations: mark(uint32(0)), Data: [][]byte{{1}}}, false, true},
		"no number":          {amqp.Message{DeliveryAnnotations: mark("nine"), Data: [][]byte{{1}}}, false, true},
		"too large":          {amqp.Message{DeliveryAnnotations: mark(uint64(1) << 32), Data: [][]byte{{1}}}, false, true},
		"no data":            {amqp.Message{DeliveryAnnotations: mark(uint32(9)), Value: "x"}, false, true},
		"message annotation": {amqp.Message{MessageAnnotations: mark(uint32(9)), Data: [][]byte{{1}}}, false, false},
	} {
		var s amqp.Sections
		if _, err := s.ScanHead(x.m.Append(nil)); err != nil {
			t.Fatal(err)
		}
		if _, _, wraps, err := Unwrap(&s, false); wraps != x.wraps || (err != nil) != x.fails {
			t.Errorf("%s: %v, %v", what, wraps, err)
		}
	}
}
