package amqp

import (
	"bytes"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// compareStreamChecker checks that a StreamChecker agrees with CheckMessage, if the body arrives in parts of a size.
func compareStreamChecker(t *testing.T, payload []byte, size int) {
	t.Helper()
	var s Sections
	if complete, _ := s.ScanHead(payload); !complete {
		if _, err := NewStreamChecker(payload); err == nil {
			t.Fatalf("%x: a first part without a body passed", payload)
		}
		return
	}
	body := 0
	for x := range SectionBody {
		body = max(body, s.Span(x).End)
	}
	rest := reader{b: payload[body:]}
	rest.descriptor()
	c, err := NewStreamChecker(payload[:len(payload)-len(rest.b)])
	if err == nil {
		for part := range slices.Chunk(rest.b, size) {
			_ = c.Check(part, false) // the error is sticky
		}
		err = c.Check(nil, true)
	}
	if want := CheckMessage(payload, true); (err == nil) != (want == nil) {
		t.Fatalf("%x in parts of %d: got %v, want %v", payload, size, err, want)
	}
}

func TestStreamCheckerAgreesWithCheckMessage(t *testing.T) {
	messages := [][]byte{
		join(secHeader, secData, secData, secFooter),
		join(secData, AppendValue(nil, Described{Symbol("amqp:data:binary"), []byte("x")})),
		join(secSequence, secSequence, appendMapSection(nil, CodeFooter, Map{{uint64(1), []any{1, "a"}}, {ReservedPrefix, 1}})),
	}
	for _, c := range encodings {
		messages = append(messages, join(unhex(t, "00 53 77"), unhex(t, c.bytes), secFooter))
	}
	rng := testenv.Rand(1)
	for _, m := range messages {
		compareStreamChecker(t, m, 1)
		for range 1000 {
			damaged := bytes.Clone(m)
			damaged[rng.IntN(len(m))] = byte(rng.Uint32())
			compareStreamChecker(t, damaged, 1+rng.IntN(9))
			compareStreamChecker(t, damaged[:rng.IntN(len(m))], 1)
		}
	}
}
