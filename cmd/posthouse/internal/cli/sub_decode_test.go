package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"math"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/posthouse/posthouse/router/amqp"
)

const terminalEscapes = "\x1b[2J\u009b\u202e\x7f\r\U000e0001"

func TestG15SubPrintsAnyMessage(t *testing.T) {
	for name, value := range map[string]any{
		"NaN":             math.NaN(),
		"infinity":        math.Inf(-1),
		"a distant time":  amqp.Timestamp(math.MaxInt64),
		"a number as key": amqp.Map{{Key: 1.5, Value: 1}},
		"a list as key":   amqp.Map{{Key: []any{1}, Value: 1}},
		"a described key": amqp.Map{{Key: amqp.Described{Descriptor: amqp.Symbol("d"), Value: []any{1}}, Value: 1}},
		"escapes":         terminalEscapes,
	} {
		for _, body := range []any{"order", []any{"order", value}} {
			sent := amqp.Message{
				MessageAnnotations:    amqp.Map{{Key: amqp.Symbol("x-opt-posthouse-sequence"), Value: uint64(7)}},
				ApplicationProperties: amqp.Map{{Key: "p", Value: value}},
				Value:                 body,
			}
			m, _ := decodeMessage(sent.Append(nil))
			var out strings.Builder
			if err := (&sub{common: &common{output: "json"}}).printMessage(m, &out, io.Discard); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			var got subMessage
			if err := json.Unmarshal([]byte(out.String()), &got); err != nil || got.Sequence != 7 || !strings.Contains(got.Body, "order") {
				t.Errorf("%s: printed %q, %v", name, out.String(), err)
			}
		}
	}
}

func TestG15OutputHasNoTerminalEscapes(t *testing.T) {
	for _, format := range []string{"text", "json"} {
		var out strings.Builder
		err := printResult(&common{output: format, stdout: &out}, terminalEscapes, func(w io.Writer, s string) { fmt.Fprint(w, s, "\x9b") })
		if err != nil || strings.ContainsAny(out.String(), terminalEscapes[4:]+"\x1b") || !utf8.ValidString(out.String()) {
			t.Errorf("%s: printed %q, %v", format, out.String(), err)
		}
		var decoded string
		if format == "json" && (json.Unmarshal([]byte(out.String()), &decoded) != nil || decoded != terminalEscapes) {
			t.Errorf("%s decodes to %q", out.String(), decoded)
		}
	}
}
