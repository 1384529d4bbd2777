package model

import (
	"strings"
	"testing"
)

func TestHintArgumentQuotesAValueOnlyIfThatIsSafe(t *testing.T) {
	longest := strings.Repeat(" ", maxQuotedBytes)
	for _, value := range []string{"a b", "é/日本", "a; reboot", "$(reboot)", longest} {
		if got := HintArgument(value, "NAME"); got != "'"+value+"'" {
			t.Errorf("%q: got %s, want it in single quotes", value, got)
		}
	}
	for _, value := range []string{"", "-a b", "a'b", `a"b`, `a\b`, "a`b", "a\nb", "a\u202eb", "a\xffb", longest + " "} {
		if got := HintArgument(value, "NAME"); got != "REPLACE_WITH_NAME" {
			t.Errorf("%q: got %q, want the placeholder", value, got)
		}
	}
}
