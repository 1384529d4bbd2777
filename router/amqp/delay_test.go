package amqp

import "testing"

func TestRepeatedDelayAnnotationIsAnError(t *testing.T) {
	for _, key := range []Symbol{AnnotationDeliveryTime, AnnotationDeliveryDelay} {
		entry := MapEntry{Key: key, Value: int64(1)}
		m := Message{MessageAnnotations: Map{entry, entry}, Value: "x"}
		var s Sections
		if _, err := s.ScanHead(m.Append(nil)); err != nil {
			t.Fatal(err)
		}
		if d, err := s.Delay(); err == nil {
			t.Errorf("%s twice: got %+v, want an error", key, d)
		}
	}
}
