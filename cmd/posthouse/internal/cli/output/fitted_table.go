package output

import (
	"math"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// FittedTable is a table whose cells are abbreviated to fit a width. All widths are in terminal columns, of which a character
// such as 注 takes two.
type FittedTable []Column

// Column describes a column of a FittedTable.
type Column struct {
	Name     string
	Right    bool // right-aligned
	MinWidth int  // the narrowest width after abbreviation; 0 means never abbreviate
	Distinct bool // the column identifies its row, so a value stays whole if it has no unambiguous abbreviation
}

// columnGap is the number of spaces between two columns.
const columnGap = 2

// Lines returns the heading and the rows, with the cells escaped. After a cell of a Distinct column that stays whole, the row
// continues on the next line, so that the columns remain aligned:
//
//	NAME          BACKLOG
//	audit-of-ev…       12
//	mail-eu-sms-dispatcher
//	                  480
//
// Lines exceed width only if no column can shrink any further.
func (t FittedTable) Lines(width int, rows [][]string) []string {
	return t.FirstLines(width, math.MaxInt, rows)
}

// FirstLines is like Lines, but returns only the rows that fit into the given number of lines below the heading.
func (t FittedTable) FirstLines(width, lines int, rows [][]string) []string {
	columns := make([][]string, len(t))
	for i := range t {
		columns[i] = []string{t[i].Name}
		for _, row := range rows {
			columns[i] = append(columns[i], human.Escape(row[i]))
		}
	}
	widths := t.columnWidths(width, columns)
	for i, values := range columns {
		columns[i] = t[i].fit(values, widths[i])
	}
	out := t.rowLines(width, widths, columns, 0)
	for row := 1; row <= len(rows); row++ {
		next := t.rowLines(width, widths, columns, row)
		if len(next) > lines {
			break
		}
		lines -= len(next)
		out = append(out, next...)
	}
	return out
}

// columnWidths starts with the width of each column's longest value, and narrows the widest columns until the table fits.
func (t FittedTable) columnWidths(width int, columns [][]string) []int {
	widths, sum := make([]int, len(t)), columnGap*(len(t)-1)
	for i := range t {
		for _, value := range columns[i] {
			widths[i] = max(widths[i], TextWidth(value))
		}
		sum += widths[i]
	}
	for ; sum > width; sum-- {
		widest := -1
		for i := range t {
			canShrink := t[i].MinWidth > 0 && widths[i] > t[i].MinWidth
			if canShrink && (widest < 0 || widths[i] > widths[widest]) {
				widest = i
			}
		}
		if widest < 0 {
			break
		}
		widths[widest]--
	}
	return widths
}

// rowLines lays out one row, which takes several lines if a cell is wider than its column.
func (t FittedTable) rowLines(width int, widths []int, columns [][]string, row int) (lines []string) {
	line, indent := "", 0
	for i := range t {
		cell := columns[i][row]
		indent += widths[i] + columnGap
		if TextWidth(cell) > widths[i] {
			lines = append(lines, breakLine(line+cell, width)...)
			line = strings.Repeat(" ", indent)
		} else {
			line += pad(cell, widths[i], t[i].Right) + strings.Repeat(" ", columnGap)
		}
	}
	if line = strings.TrimRight(line, " "); line != "" {
		lines = append(lines, line)
	}
	return lines
}

// fit returns the cells for the column's values, abbreviated to width. An abbreviation keeps the start and the end of a value,
// and is used only if no other value has that same start and end. At width 12, "audit-of-everything" becomes "audit-of-ev…",
// but "subscription-orders-eu" next to "subscription-orders-us" becomes "subsc…ers-eu".
func (c Column) fit(values []string, width int) []string {
	cells := slices.Clone(values)
	isTooWide := func(cell string) bool { return TextWidth(cell) > width }
	// The start of a value is the easiest to recognize, so first keep only the start. The later attempts keep more and more of
	// the end, which is where generated names usually differ.
	for _, endWidth := range []int{0, width / 2, width * 3 / 4} {
		if !slices.ContainsFunc(cells, isTooWide) {
			break
		}
		abbreviations := make([]string, len(values))
		valueOf, isAmbiguous := map[string]string{}, map[string]bool{}
		for i, value := range values {
			short := prefixWithin(value, width-endWidth-1) + "…" + suffixWithin(value, endWidth)
			if other, seen := valueOf[short]; seen && other != value {
				isAmbiguous[short] = true
			}
			abbreviations[i], valueOf[short] = short, value
		}
		for i, short := range abbreviations {
			if isTooWide(cells[i]) && !isAmbiguous[short] {
				cells[i] = short
			}
		}
	}
	if !c.Distinct {
		for i := range cells {
			cells[i] = Truncate(cells[i], width)
		}
	}
	return cells
}
