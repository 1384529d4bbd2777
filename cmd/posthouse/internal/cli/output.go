package cli

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// printResult prints v as JSON or with printText, as --output selects. printText need not check for write errors:
// printResult returns the first one.
func printResult[T any](c *common, v T, printText func(io.Writer, T)) error {
	if c.output == "json" {
		return printJSON(c.stdout, v)
	}
	w := bufio.NewWriter(c.stdout)
	printText(w, v)
	return w.Flush()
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
func printJSON(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetIndent("", "  ")
	e.SetEscapeHTML(false)
	return e.Encode(v)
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
func printJSONLine(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	return e.Encode(v)
}
