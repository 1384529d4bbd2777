package output

import (
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

func TestBodiesArePrintedAsText(t *testing.T) {
	for want, m := range map[string]*goamqp.Message{
		`[{"a":1}]`: {Value: []byte(`[{"a":1}]`)},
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
