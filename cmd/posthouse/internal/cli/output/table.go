package output

import (
	"cmp"
	"fmt"
	"io"
	"math"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// Table collects the rows of a FittedTable that has no width limit.
type Table struct {
	out     io.Writer
	columns FittedTable
	rows    [][]string
}

// NewTable starts a table whose first row is heading. Call Flush after the last row.
func NewTable(out io.Writer, heading ...any) *Table {
	t := &Table{out: out}
	for _, cell := range heading {
		t.columns = append(t.columns, Column{Name: human.Escape(cellText(cell))})
	}
	return t
}

func cellText(cell any) string { return cmp.Or(fmt.Sprint(cell), "-") }

// Row adds a row, which may leave out the last columns. Each cell is formatted with fmt.Sprint and escaped, and an empty cell is
// printed as "-".
func (t *Table) Row(cells ...any) {
	texts := make([]string, len(t.columns))
	for i, c := range cells {
		texts[i] = cellText(c)
	}
	t.rows = append(t.rows, texts)
}

// Flush aligns the rows and writes them.
func (t *Table) Flush() {
	for _, line := range t.columns.Lines(math.MaxInt, t.rows) {
		fmt.Fprintln(t.out, line)
	}
}
