package output

import (
	"cmp"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// Table writes aligned columns under a heading.
type Table struct{ w *tabwriter.Writer }

// NewTable starts a table whose first row is heading. Call Flush after the last row.
func NewTable(out io.Writer, heading ...any) *Table {
	t := &Table{tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)}
	t.Row(heading...)
	return t
}

// Row adds a row. Each cell is formatted with fmt.Sprint and escaped, and an empty cell is printed as "-".
func (t *Table) Row(cells ...any) {
	texts := make([]string, len(cells))
	for i, c := range cells {
		texts[i] = cmp.Or(human.Escape(fmt.Sprint(c)), "-")
	}
	fmt.Fprintln(t.w, strings.Join(texts, "\t"))
}

// Flush aligns the rows and writes them.
func (t *Table) Flush() { t.w.Flush() }
