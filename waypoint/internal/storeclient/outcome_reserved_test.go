package storeclient

import (
	"bytes"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestG15StoredOutcomeHasNoReservedAnnotations(t *testing.T) {
	encoded := encodeOutcome(amqp.Modified{MessageAnnotations: map[amqp.Symbol]any{"x-opt-posthouse-gap": 1, "x-opt-mine": 2}})
	if bytes.Contains(encoded, []byte("gap")) || !bytes.Contains(encoded, []byte("mine")) {
		t.Errorf("got %q", encoded)
	}
}
