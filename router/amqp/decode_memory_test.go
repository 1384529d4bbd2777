package amqp

import (
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// TestG07DecodingMemory fills the largest input of each decoder with the values that expand most.
func TestG07DecodingMemory(t *testing.T) {
	const framing = 64 // bytes around the list
	for name, item := range map[string][]byte{
		"lists":  {fcList0},
		"maps":   {fcMap8, 3, 2, fcTrue, fcList0},
		"arrays": {fcArray8, 3, 1, fcUbyte, 7},
		"nested": {fcDescribed, fcUlong0, fcList0},
	} {
		list := func(size int) any {
			count := (size - framing) / len(item)
			b, at := beginCompound(nil, fcList8)
			for range count {
				b = append(b, item...)
			}
			v, _, err := DecodeValue(endCompound(b, at, count, fcList32))
			if err != nil {
				t.Fatal(err)
			}
			return v
		}
		measure := func(what string, maxRetained int64, decode func() (any, error)) {
			testenv.LimitMemory(t, what+" of "+name, 3*maxRetained, maxRetained, func() any {
				v, err := decode()
				if err != nil {
					t.Errorf("%s of %s: %v", what, name, err)
				}
				return v
			})
		}
		frame := (&Attach{Properties: map[Symbol]any{"x": list(64 << 10)}}).Append(nil)
		measure("a frame", 4<<20, func() (any, error) {
			p, _, err := DecodePerformative(frame)
			return p, err
		})
		request := (&Message{Value: list(8 << 10)}).Append(nil)
		measure("a management request", 512<<10, func() (any, error) { return DecodeMessage(request) })
		// A published message is only scanned, so its size does not matter.
		message := (&Message{Value: list(64 << 10)}).Append(nil)
		measure("a message", 64<<10, func() (any, error) { return nil, new(Sections).Scan(message) })
	}

	// Only a server sends mechanisms, but the frame is decoded before its kind is checked.
	mechanisms := (&SASLMechanisms{make([]Symbol, 17<<10-framing)}).Append(nil)
	testenv.LimitMemory(t, "a SASL frame", 2<<20, 512<<10, func() any {
		body, _ := DecodeSASL(mechanisms)
		return body
	})
}
