// Package output prints the results of commands as text, tables or JSON. It also provides prompts, progress bars and full-screen
// views.
//
// Most results contain text that a client chose, so [Print], [Table] and the JSON functions escape terminal control characters. A
// command that writes directly to a stream must escape such text itself. Print keeps newlines, so its callers must also escape
// the names that they print outside a Table.
package output

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode/utf16"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// Printer prints a command's result in the format that --output selects.
type Printer struct {
	Format string // "text" or "json"; "yaml" only for a command that accepts it
	Stdout io.Writer
}

// Print prints v as JSON or with printText, as --output selects, and escapes control characters. printText need not check for
// write errors.
func Print[T any](p Printer, v T, printText func(io.Writer, T)) error {
	if p.Format == "json" {
		return JSON(p.Stdout, v)
	}
	var text strings.Builder
	printText(&text, v)
	_, err := io.WriteString(p.Stdout, human.EscapeLines(text.String()))
	return err
}

// Printf prints v as JSON or a formatted message, as --output selects. It escapes the string arguments, including their newlines,
// so that a name cannot forge a line of output. Use Print for text that is already laid out in lines.
func (p Printer) Printf(v any, format string, args ...any) error {
	args = slices.Clone(args)
	for i, arg := range args {
		if text, ok := arg.(string); ok {
			args[i] = human.Escape(text)
		}
	}
	return Print(p, v, func(w io.Writer, _ any) { fmt.Fprintf(w, format, args...) })
}

// JSON writes v as indented JSON with a newline.
func JSON(w io.Writer, v any) error { return writeJSON(w, v, "  ") }

// writeJSON writes v as JSON. It also escapes the control characters that JSON allows but a terminal interprets.
func writeJSON(w io.Writer, v any, indent string) error {
	var encoded, escaped strings.Builder
	e := json.NewEncoder(&encoded)
	e.SetIndent("", indent)
	e.SetEscapeHTML(false)
	if err := e.Encode(v); err != nil {
		return err
	}
	for _, r := range encoded.String() {
		if !human.ControlsTerminal(r) {
			escaped.WriteRune(r)
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) {
			fmt.Fprintf(&escaped, `\u%04x`, unit)
		}
	}
	_, err := io.WriteString(w, escaped.String())
	return err
}

// JSONLine writes v as one line of JSON.
func JSONLine(w io.Writer, v any) error { return writeJSON(w, v, "") }
