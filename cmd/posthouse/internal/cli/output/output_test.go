package output

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"testing"
	"unicode/utf8"
)

const outputEscapes = "\x1b[2J\u009b\u202e\x7f\r\U000e0001"

func TestG15OutputHasNoTerminalEscapes(t *testing.T) {
	for _, format := range []string{"text", "json"} {
		var out strings.Builder
		err := Print(Printer{Format: format, Stdout: &out}, outputEscapes, func(w io.Writer, s string) { fmt.Fprint(w, s, "\x9b") })
		if err != nil || strings.ContainsAny(out.String(), outputEscapes[4:]+"\x1b") || !utf8.ValidString(out.String()) {
			t.Errorf("%s: printed %q, %v", format, out.String(), err)
		}
		var decoded string
		if format == "json" && (json.Unmarshal([]byte(out.String()), &decoded) != nil || decoded != outputEscapes) {
			t.Errorf("%s decodes to %q", out.String(), decoded)
		}
	}
}
