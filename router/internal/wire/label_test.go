package wire

import (
	"strings"
	"testing"
)

func TestLabelDecodesToWhatWasEncoded(t *testing.T) {
	var got Label // reused, as on a link
	for _, want := range []Label{
		{Address: "orders", Path: "a/x/1", User: 1 << 63, Format: 7, ToQueue: true},
		{Address: strings.Repeat("x", 300), OnEnqueue: true},
		{Presettled: true},
	} {
		encoded := want.Append(nil)
		message, err := got.Decode(append(encoded, "message"...))
		if err != nil || got != want || string(message) != "message" {
			t.Errorf("%+v decodes to %+v, %q, %v", want, got, message, err)
		}
		for size := range encoded {
			if _, err := got.Decode(encoded[:size]); err == nil {
				t.Errorf("the first %d bytes of %+v decode without an error", size, want)
			}
		}
	}
}
