package selector

import (
	"sort"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestG07ParsingMemory(t *testing.T) {
	for _, x := range []struct{ start, repeated, end string }{
		{"", "1*", "1>a"},
		{"", "a+", "a>1"},
		{"", "a OR ", "a"},
		{"a IN(", "'',", "'')"},
		{"a LIKE '", "%_", "'"},
		{"", "a LIKE'_'OR ", "a"},
	} {
		text := func(count int) string { return x.start + strings.Repeat(x.repeated, count) + x.end }
		longest := (32<<10 - 16) / len(x.repeated)
		accepted := sort.Search(longest, func(count int) bool {
			_, err := Parse(text(count + 1))
			return err != nil
		})
		testenv.LimitMemory(t, x.start+x.repeated, 16<<20, 2<<20, func() any {
			_, _ = Parse(text(longest)) // a selector that is too heavy is refused only after it has been parsed
			s, _ := Parse(text(accepted))
			return s
		})
	}
}
