package amqp

import (
	"strings"
	"testing"
)

func TestShortenedOutcomeKeepsItsRetryDelay(t *testing.T) {
	long := strings.Repeat("x", 10_000)
	annotations := map[Symbol]any{AnnotationDeliveryError: long, AnnotationDeliveryDelay: int64(5000), "x-opt-mine": "small"}
	short := ShortenState(Modified{MessageAnnotations: annotations}, 4096).(Modified)
	if got := short.MessageAnnotations; len(got) != 3 || got[AnnotationDeliveryError] != long[:2048] {
		t.Errorf("with a long error: got %.100v, want all annotations", got)
	}
	if annotations[AnnotationDeliveryError] != long {
		t.Error("the original was changed")
	}

	annotations["x-opt-mine"] = long
	short = ShortenState(Modified{MessageAnnotations: annotations}, 4096).(Modified)
	if delay, err := short.RetryDelay(0); delay != 5000 || err != nil || len(short.MessageAnnotations) != 2 {
		t.Errorf("with a long annotation: got %.100v, want the error and the delay", short.MessageAnnotations)
	}
}
