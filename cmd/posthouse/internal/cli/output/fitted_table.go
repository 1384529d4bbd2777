package output

import (
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// FittedTable is a table whose columns are truncated to fit a width.
type FittedTable []Column

// Column describes a column of a FittedTable.
type Column struct {
	Name     string
	Right    bool // right-aligned
	MinWidth int  // the narrowest width after truncation; 0 means never truncate
	Distinct bool // a cell stays whole if its abbreviation would look like the cell of a different value
}

// Lines returns the heading and the rows, with the cells escaped. Lines exceed width only if no column can shrink any further,
// or if a cell of a Distinct column stays whole.
func (t FittedTable) Lines(width int, rows [][]string) []string {
	columns := make([][]string, len(t))
	widths, sum := make([]int, len(t)), 2*(len(t)-1)
	for i := range t {
		columns[i], widths[i] = []string{t[i].Name}, len(t[i].Name)
		for _, row := range rows {
			row[i] = human.Escape(row[i])
			columns[i] = append(columns[i], row[i])
			widths[i] = max(widths[i], utf8.RuneCountInString(row[i]))
		}
		sum += widths[i]
	}
	for ; sum > width; sum-- {
		widest := -1
		for i := range t {
			if t[i].MinWidth > 0 && widths[i] > t[i].MinWidth && (widest < 0 || widths[i] > widths[widest]) {
				widest = i
			}
		}
		if widest < 0 {
			break
		}
		widths[widest]--
	}
	out := make([]string, len(rows)+1)
	for i := range t {
		cells := fitColumn(columns[i], widths[i])
		if t[i].Distinct {
			restoreCollisions(cells, columns[i])
		}
		for row, cell := range cells {
			out[row] += pad(cell, widths[i], t[i].Right) + "  "
		}
	}
	for row := range out {
		out[row] = strings.TrimRight(out[row], " ")
	}
	return out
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
		if room = width - utf8.RuneCountInString(cell[i:]); room >= minRoom {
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
	half := width / 2
	if tail := max(len(runes)-shared, half); tail < width {
		return Truncate(s, width-tail) + string(runes[len(runes)-tail:])
	}
	return Truncate("…"+string(runes[shared:]), width-half) + string(runes[len(runes)-half:])
}

// Truncate shortens s to width characters, and marks the cut with an ellipsis.
func Truncate(s string, width int) string {
	if utf8.RuneCountInString(s) <= width {
		return s
	}
	return string([]rune(s)[:max(width-1, 0)]) + "…"
}

func pad(s string, width int, right bool) string {
	space := strings.Repeat(" ", max(width-utf8.RuneCountInString(s), 0))
	if right {
		return space + s
	}
	return s + space
}
