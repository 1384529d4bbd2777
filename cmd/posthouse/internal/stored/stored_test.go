package stored

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/posthouse/posthouse/router/amqp"
)

func data(sections ...string) []byte {
	var m amqp.Message
	for _, s := range sections {
		m.Data = append(m.Data, []byte(s))
	}
	return m.Append(nil)
}

func value(v any) []byte { return (&amqp.Message{Value: v}).Append(nil) }

func TestEveryKindOfBodyIsCopiedWhole(t *testing.T) {
	long := strings.Repeat("x", 100_000)
	for name, test := range map[string]struct {
		encoded []byte
		want    string
	}{
		"several data sections": {data("\x00\xff", "", long), "\x00\xff" + long},
		"a string":              {value(long), long},
		"a binary value":        {value([]byte{1, 2}), "\x01\x02"},
		"a symbolic descriptor": {amqp.AppendValue(nil, amqp.Described{Descriptor: amqp.Symbol("amqp:data:binary"), Value: []byte("x")}), "x"},
		"a map":                 {value(amqp.Map{{Key: "a", Value: long}}), `{"a":"` + long + "\"}\n"},
		"a long list":           {value(make([]any, 50)), "[" + strings.Repeat("null,", 49) + "null]\n"},
		"sequences":             {(&amqp.Message{Sequences: [][]any{{1.5}, {math.NaN()}}}).Append(nil), "[1.5,\"NaN\"]\n"},
		"no body":               {nil, ""},
	} {
		var body strings.Builder
		if _, err := Decode(&body, iotest.HalfReader(bytes.NewReader(test.encoded)), NoLimit); err != nil || body.String() != test.want {
			t.Errorf("%s: got %.80q, %v; want %.80q", name, body.String(), err, test.want)
		}
	}
}

func TestFieldsAreWholeWithinTheLimit(t *testing.T) {
	trace := strings.Repeat("t", 1000)
	encoded := (&amqp.Message{
		Properties:            &amqp.Properties{Subject: "s"},
		ApplicationProperties: amqp.Map{{Key: "trace", Value: trace}},
		Value:                 int64(5),
		Footer:                amqp.Map{{Key: amqp.Symbol("x-sum"), Value: int64(7)}},
	}).Append(nil)
	for limit, middle := range map[int64]string{2000: "trace " + trace, 100: "(not shown) the section has 1024 bytes"} {
		want := "[{properties subject s} {application-properties " + middle + "} {footer x-sum 7}]"
		if view, err := ReadView(bytes.NewReader(encoded), limit); err != nil || fmt.Sprint(view.Fields) != want {
			t.Errorf("limit %d: got %v, %v; want %s", limit, view.Fields, err, want)
		}
	}
}

func TestViewEndsAtItsLimit(t *testing.T) {
	for want, encoded := range map[string][]byte{"ää": data("äää"), "": value(make([]any, 50))} {
		if view, err := ReadView(bytes.NewReader(encoded), 5); err != nil || !view.Truncated || string(view.Body) != want {
			t.Errorf("got %+v, %v; want the truncated body %q", view, err, want)
		}
	}
}

func TestAnInterruptedMessageIsAnError(t *testing.T) {
	gone := errors.New("the message has gone")
	encoded := data(strings.Repeat("a", 100), strings.Repeat("b", 300))
	for end := range len(encoded) {
		if _, err := Decode(io.Discard, io.MultiReader(bytes.NewReader(encoded[:end]), iotest.ErrReader(gone)), NoLimit); !errors.Is(err, gone) {
			t.Errorf("after %d bytes: got %v", end, err)
		}
	}
}

func TestFormat(t *testing.T) {
	nested := strings.Repeat("[", 5000) + strings.Repeat("]", 5000)
	for body, want := range map[string]string{
		`{"a":[1e999]}`: "{\n  \"a\": [\n    1e999\n  ]\n}",
		"a\r\nb\u202e":  "a\nb\\u202e",
		"\x00A":         "00000000  00 41                                             |.A|\n",
		nested:          nested,
	} {
		if got := Format([]byte(body)); got != want {
			t.Errorf("Format(%.40q) = %.80q, want %.80q", body, got, want)
		}
	}
}

func TestRepeatedSectionsAddNoFields(t *testing.T) {
	footer := amqp.AppendValue(nil, amqp.Described{Descriptor: amqp.CodeFooter, Value: amqp.Map{{Key: amqp.Symbol("x"), Value: true}}})
	for name, encoded := range map[string][]byte{
		"footers":            append(data("a"), bytes.Repeat(footer, 1000)...),
		"bodies and footers": bytes.Repeat(append(data(""), footer...), 1000),
	} {
		if view, err := ReadView(bytes.NewReader(encoded), 100); err == nil || len(view.Fields) != 1 {
			t.Errorf("%s: got %d fields and %v; want 1 field and an error", name, len(view.Fields), err)
		}
	}
}
