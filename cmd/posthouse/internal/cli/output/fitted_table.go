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
	Distinct bool // a cell stays whole if its abbreviation would look like the cell of a different value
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
		columns[i] = fitColumn(values, widths[i])
		if t[i].Distinct {
			restoreCollisions(columns[i], values)
		}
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

// fitColumn abbreviates the cells of a column to width.
func fitColumn(column []string, width int) (cells []string) {
	// Group the cells that would look the same if truncated. abbreviate needs only the prefix that a group shares, which the
	// group's smallest and largest values determine. Keeping just those two avoids quadratic time for a long list.
	lookalikes := map[string][]string{}
	for _, cell := range column {
		text, remark, room := cutRemark(cell, width)
		short := Truncate(text, room) + remark
		group := append(lookalikes[short], text)
		lookalikes[short] = []string{slices.Min(group), slices.Max(group)}
	}
	for _, cell := range column {
		text, remark, room := cutRemark(cell, width)
		cells = append(cells, abbreviate(text, room, lookalikes[Truncate(text, room)+remark])+remark)
	}
	return cells
}

// restoreCollisions puts the whole value back into each cell whose text stands for more than one value.
func restoreCollisions(cells, values []string) {
	valueOf, collides := map[string]string{}, map[string]bool{}
	for i, cell := range cells {
		if other, seen := valueOf[cell]; seen && other != values[i] {
			collides[cell] = true
		}
		valueOf[cell] = values[i]
	}
	for i, cell := range cells {
		if collides[cell] {
			cells[i] = values[i]
		}
	}
}

// cutRemark splits off a final remark in parentheses, such as the owner in "billing (bob)", so that only the text before the
// remark is shortened. room is the width that remains for that text. A remark that leaves too little room is not split off.
func cutRemark(cell string, width int) (text, remark string, room int) {
	const minRoom = 4
	if i := strings.LastIndex(cell, " ("); i > 0 && strings.HasSuffix(cell, ")") {
		if room = width - TextWidth(cell[i:]); room >= minRoom {
			return cell[:i], cell[i:], room
		}
	}
	return cell, "", width
}

// abbreviate shortens s to width, normally by cutting off the end. If another value in the column would then look the same,
// abbreviate instead keeps the end of s and the part where the values begin to differ. At width 12, "subscription-orders-eu" next
// to "subscription-orders-us" becomes "subsc…ers-eu".
func abbreviate(s string, width int, column []string) string {
	short, runes := Truncate(s, width), []rune(s)
	if short == s {
		return s
	}
	shared, hasLookalike := len(runes), false
	for _, other := range column {
		if other != s && Truncate(other, width) == short {
			hasLookalike = true
			for !strings.HasPrefix(other, string(runes[:shared])) {
				shared--
			}
		}
	}
	if !hasLookalike {
		return short
	}
	differing, half := string(runes[shared:]), width/2
	start, endWidth := s, max(TextWidth(differing), half)
	if endWidth >= width {
		// The differing part does not fit, so show how that part begins instead of how s begins.
		start, endWidth = "…"+differing, half
	}
	return Truncate(start, width-endWidth) + suffixWithin(s, endWidth)
}
