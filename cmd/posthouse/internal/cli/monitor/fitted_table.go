package monitor

import (
	"strings"
	"unicode/utf8"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
)

// fittedTable is a table whose columns are truncated to fit a width.
type fittedTable []column

type column struct {
	name     string
	right    bool // right-aligned
	minWidth int  // the narrowest width after truncation; 0 means never truncate
}

// lines formats the heading and the rows. While the table is wider than width, it narrows the widest column that is still above
// its minWidth. It escapes the cells of rows in place.
func (t fittedTable) lines(width int, rows [][]string) []string {
	heading := make([]string, len(t))
	columns := make([][]string, len(t))
	widths, sum := make([]int, len(t)), 2*(len(t)-1)
	for i := range t {
		heading[i], widths[i] = t[i].name, len(t[i].name)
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
			if t[i].minWidth > 0 && widths[i] > t[i].minWidth && (widest < 0 || widths[i] > widths[widest]) {
				widest = i
			}
		}
		if widest < 0 {
			break
		}
		widths[widest]--
	}
	out := make([]string, 0, len(rows)+1)
	for _, row := range append([][]string{heading}, rows...) {
		cells := make([]string, len(row))
		for i := range row {
			cells[i] = pad(abbreviate(row[i], widths[i], columns[i]), widths[i], t[i].right)
		}
		out = append(out, strings.TrimRight(strings.Join(cells, "  "), " "))
	}
	return out
}

// abbreviate shortens s to width, normally by cutting off the end. If another value in the column would then look the same,
// abbreviate instead keeps the end of s and the part where the values begin to differ. At width 12, "subscription-orders-eu" next
// to "subscription-orders-us" becomes "subsc…ers-eu".
func abbreviate(s string, width int, column []string) string {
	short, runes := truncate(s, width), []rune(s)
	if short == s {
		return s
	}
	shared, hasLookalike := len(runes), false
	for _, other := range column {
		if other != s && truncate(other, width) == short {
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
		return truncate(s, width-tail) + string(runes[len(runes)-tail:])
	}
	return truncate("…"+string(runes[shared:]), width-half) + string(runes[len(runes)-half:])
}

func truncate(s string, width int) string {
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
