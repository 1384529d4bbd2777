package storeclient

import (
	"bytes"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func TestG15StoredOutcomeHasNoReservedAnnotations(t *testing.T) {
	encoded := encodeOutcome(amqp.Modified{MessageAnnotations: map[amqp.Symbol]any{"x-opt-posthouse-gap": 1, "x-opt-mine": 2}}, smallOutcome)
	if bytes.Contains(encoded, []byte("gap")) || !bytes.Contains(encoded, []byte("mine")) {
		t.Errorf("got %q", encoded)
	}
}

func TestG17StoredOutcomeKeepsTheStartOfALongError(t *testing.T) {
	const start = "NullPointerException: customer is null"
	trace := start + strings.Repeat("\n\tat örg.example.Layer.invoke(Layer.java:42)", 2000)
	outcomes := map[string]amqp.DeliveryState{
		"description": amqp.Rejected{Error: &amqp.Error{Condition: "app:bad-order", Description: trace}},
		"info":        amqp.Rejected{Error: &amqp.Error{Condition: "app:bad-order", Description: start, Info: map[amqp.Symbol]any{"trace": trace}}},
		"annotation":  amqp.Modified{MessageAnnotations: map[amqp.Symbol]any{amqp.AnnotationDeliveryError: trace}},
		"beside a large annotation": amqp.Modified{
			MessageAnnotations: map[amqp.Symbol]any{amqp.AnnotationDeliveryError: trace, "x-opt-dump": trace},
		},
	}
	for name, outcome := range outcomes {
		for _, limit := range []int{smallOutcome, rpc.MaxOutcomeBytes} {
			encoded := encodeOutcome(outcome, limit)
			if _, _, err := amqp.DecodeState(encoded); err != nil || len(encoded) > limit || !bytes.Contains(encoded, []byte(start)) {
				t.Errorf("%s, limit %d: got %d bytes, %.80q, %v", name, limit, len(encoded), encoded, err)
			}
		}
	}
}
