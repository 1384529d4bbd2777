package cli

import (
	"cmp"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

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
