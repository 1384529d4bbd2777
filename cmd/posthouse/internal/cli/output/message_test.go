package output

import (
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

func TestBodiesArePrintedAsText(t *testing.T) {
	for want, m := range map[string]*goamqp.Message{
		`[{"a":1}]`: {Value: []byte(`[{"a":1}]`)},
		"[]":        {Value: []any(nil)},
		"{}":        {Value: map[any]any{}},
		`{"7":[]}`:  {Value: map[any]any{int32(7): []any(nil)}},
		"text":      {Value: "text"},
		"one two":   {Data: [][]byte{[]byte("one "), []byte("two")}},
		`{"a":"<"}`: {Value: map[string]any{"a": "<"}},
		`[1,"b"]`:   {Sequence: [][]any{{1}, {"b"}}},
	} {
		if got := BodyText(m); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestUUIDsArePrintedAsText(t *testing.T) {
	const text = "12000000-0000-0000-0000-000000000034"
	id := goamqp.UUID{0: 0x12, 15: 0x34}
	view := NewMessageView(&goamqp.Message{
		Properties:            &goamqp.MessageProperties{MessageID: id},
		ApplicationProperties: map[string]any{"order": id},
		Value:                 map[string]any{"array": []goamqp.UUID{id}, "list": []any{id}},
	})
	var got strings.Builder
	if err := JSONLine(&got, view.ForJSON()); err != nil {
		t.Fatal(err)
	}
	const form = `{"body":"{\"array\":[\"UUID\"],\"list\":[\"UUID\"]}","messageId":"UUID","properties":{"order":"UUID"}}` + "\n"
	want := strings.ReplaceAll(form, "UUID", text)
	if got.String() != want {
		t.Errorf("got %s, want %s", &got, want)
	}
}

func TestBinaryMessageIDIsPrintedAsPeekPrintsIt(t *testing.T) {
	view := NewMessageView(&goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: []byte{0x01, 0xfe}}})
	if got := view.ForJSON().MessageID; got != "0x01fe" {
		t.Errorf("got %v, want 0x01fe", got)
	}
}
