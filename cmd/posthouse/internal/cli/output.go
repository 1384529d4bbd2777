package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"unicode/utf16"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// printResult prints v as JSON or with printText, as --output selects. printText need not check for write errors.
// Control characters in its output are escaped, because most results contain text that a client chose.
func printResult[T any](c *common, v T, printText func(io.Writer, T)) error {
	if c.output == "json" {
		return printJSON(c.stdout, v)
	}
	var text strings.Builder
	printText(&text, v)
	_, err := io.WriteString(c.stdout, human.EscapeLines(text.String()))
	return err
}

// printf prints v as JSON or a formatted message, as --output selects.
func (c *common) printf(v any, format string, args ...any) error {
	return printResult(c, v, func(w io.Writer, _ any) { fmt.Fprintf(w, format, args...) })
}

// runAndPrint returns the RunE of a command that prints the result of run.
func runAndPrint[T any](c *common, run func(ctx context.Context, args []string) (T, error),
	printText func(io.Writer, T)) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		v, err := run(cmd.Context(), args)
		if err != nil {
			return err
		}
		return printResult(c, v, printText)
	}
}

// printJSON writes v as indented JSON with a newline.
func printJSON(w io.Writer, v any) error { return writeJSON(w, v, "  ") }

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

// table writes aligned columns under a heading.
type table struct{ w *tabwriter.Writer }

func newTable(out io.Writer, heading ...any) *table {
	t := &table{tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)}
	t.row(heading...)
	return t
}

func (t *table) row(cells ...any) {
	texts := make([]string, len(cells))
	for i, c := range cells {
		texts[i] = cmp.Or(human.Escape(fmt.Sprint(c)), "-")
	}
	fmt.Fprintln(t.w, strings.Join(texts, "\t"))
}

func (t *table) flush() { t.w.Flush() }

// printJSONLine writes v as one line of JSON.
func printJSONLine(w io.Writer, v any) error { return writeJSON(w, v, "") }
