package subscription

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// printList prints the result of an ls command. Only a terminal limits the width that printTable may use.
func printList(env *command.Env, all []admin.Subscription, printTable func(w io.Writer, all []admin.Subscription, width int)) error {
	width := math.MaxInt
	if output.Terminal(env.Out.Stdout) != nil {
		width = output.Width(env.Out.Stdout)
	}
	return output.Print(env.Out, all, func(w io.Writer, all []admin.Subscription) { printTable(w, all, width) })
}

// listTable is the table of an ls command. It shortens names, owners, addresses and reasons to fit a width.
type listTable struct {
	columns output.FittedTable
	rows    [][]string
}

func newListTable(headings ...string) *listTable {
	minWidths := map[string]int{"NAME": 9, "QUEUE": 9, "OWNER": 6, "ADDRESS": 8, "REASON": 10}
	t := new(listTable)
	for _, heading := range headings {
		t.columns = append(t.columns, output.Column{Name: heading, MinWidth: minWidths[heading], Distinct: true})
	}
	return t
}

// row adds a row. An empty cell is printed as "-".
func (t *listTable) row(cells ...any) {
	texts := make([]string, len(cells))
	for i, cell := range cells {
		texts[i] = cmp.Or(fmt.Sprint(cell), "-")
	}
	t.rows = append(t.rows, texts)
}

func (t *listTable) print(w io.Writer, width int) {
	fmt.Fprintln(w, strings.Join(t.columns.Lines(width, t.rows), "\n"))
}
