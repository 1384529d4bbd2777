package output

import (
	"strings"

	"github.com/rivo/uniseg"
)

// TextWidth returns the number of terminal columns that s takes. East Asian characters and most emoji take two columns, and
// combining accents take none.
func TextWidth(s string) int { return uniseg.StringWidth(s) }

// Truncate shortens s to width terminal columns, and marks the cut with an ellipsis.
func Truncate(s string, width int) string {
	if TextWidth(s) <= width {
		return s
	}
	return prefixWithin(s, width-1) + "…"
}

// prefixWithin returns the longest prefix of s that fits into width terminal columns.
func prefixWithin(s string, width int) string {
	for characters := uniseg.NewGraphemes(s); characters.Next(); {
		if width -= characters.Width(); width < 0 {
			start, _ := characters.Positions()
			return s[:start]
		}
	}
	return s
}

// suffixWithin returns the longest suffix of s that fits into width terminal columns.
func suffixWithin(s string, width int) string {
	excess, start := TextWidth(s)-width, 0
	for characters := uniseg.NewGraphemes(s); excess > 0 && characters.Next(); {
		excess -= characters.Width()
		_, start = characters.Positions()
	}
	return s[start:]
}

// breakLine splits line into pieces of at most width terminal columns.
func breakLine(line string, width int) (pieces []string) {
	for {
		piece := prefixWithin(line, width)
		if piece == "" || piece == line { // The piece is empty if the terminal is too narrow for the next character.
			return append(pieces, line)
		}
		pieces, line = append(pieces, piece), line[len(piece):]
	}
}

// pad adds spaces to s until s takes width terminal columns. If alignRight is set, the spaces come first.
func pad(s string, width int, alignRight bool) string {
	space := strings.Repeat(" ", max(width-TextWidth(s), 0))
	if alignRight {
		return space + s
	}
	return s + space
}
