package cli

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"
	"unicode"

	"github.com/spf13/cobra"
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
		texts[i] = cmp.Or(printable(fmt.Sprint(c)), "-")
	}
	fmt.Fprintln(t.w, strings.Join(texts, "\t"))
}

// printable escapes control characters, so that client-chosen text cannot corrupt the terminal or a table.
func printable(s string) string {
	if strings.IndexFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) < 0 {
		return s
	}
	quoted := strconv.Quote(s)
	return quoted[1 : len(quoted)-1]
}

func (t *table) flush() { t.w.Flush() }

// thousands formats n with separators, as in 50,000.
func thousands[T int | int64 | uint64](n T) string {
	s := fmt.Sprint(n)
	for i := len(s) - 3; i > 0; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}

// counted formats a number with a regular noun, as in "1 message" and "50,000 messages".
func counted[T int | int64 | uint32 | uint64](n T, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return thousands(int64(n)) + " " + noun
}

// age formats a duration with a precision that suits its size.
func age(d time.Duration) string {
	switch {
	case d < time.Second:
		return d.Round(time.Millisecond).String()
	case d < time.Hour:
		return d.Round(time.Second).String()
	case d < 48*time.Hour:
		return d.Round(time.Minute).String()
	}
	return fmt.Sprintf("%dd", int(d.Hours()/24))
}

// printJSONLine writes v as one line of JSON.
func printJSONLine(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	return e.Encode(v)
}
