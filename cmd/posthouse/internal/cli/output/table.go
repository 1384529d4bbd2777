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

func NewTable(out io.Writer, heading ...any) *Table {
	t := &Table{tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)}
	t.Row(heading...)
	return t
}

func (t *Table) Row(cells ...any) {
	texts := make([]string, len(cells))
	for i, c := range cells {
		texts[i] = cmp.Or(human.Escape(fmt.Sprint(c)), "-")
	}
	fmt.Fprintln(t.w, strings.Join(texts, "\t"))
}

func (t *Table) Flush() { t.w.Flush() }
