package wire

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

func TestLabelDecodesToWhatWasEncoded(t *testing.T) {
	var got Label // reused, as on a link
	for _, want := range []Label{
		{Address: "orders", Path: "a/x/1", User: 1 << 63, Format: 7, ToQueue: true},
		{Address: strings.Repeat("x", 300), OnEnqueue: true},
		{Publisher: 0x80010203, Priority: endpoint.PriorityHigh},
		{User: 1, Publisher: 2, Priority: endpoint.PriorityLow},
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

// The class is used as an index, and another router chooses it.
func TestUnknownClassDecodesToTheHighest(t *testing.T) {
	var label Label
	encoded := label.Append(nil)
	encoded[labelClassAt] = 0xff
	if _, err := label.Decode(encoded); err != nil || label.Priority != endpoint.PriorityHigh {
		t.Errorf("got the priority %v, and the error %v", label.Priority, err)
	}
}

func TestG07OversizedLabelIsRefusedAndNotKept(t *testing.T) {
	for _, sent := range []Label{{Address: strings.Repeat("x", maxLabelAddress+1)}, {Path: strings.Repeat("x", maxLabelPath+1)}} {
		var got Label
		if _, err := got.Decode(sent.Append(nil)); err == nil || got != (Label{}) {
			t.Errorf("kept %d bytes, with the error %v", len(got.Address)+len(got.Path), err)
		}
	}
}

func TestG13NothingMayFollowAWrappedMessage(t *testing.T) {
	unchecked := amqp.Message{Data: [][]byte{[]byte("unchecked")}}
	var s amqp.Sections
	if err := s.Scan(unchecked.Append(append(AppendWrapper(nil, 7, 1), 'x'))); err != nil {
		t.Fatal(err)
	}
	if _, content, _, err := Unwrap(&s, false); err == nil {
		t.Errorf("unwrapped %q", content)
	}
}
