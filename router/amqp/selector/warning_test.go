package selector

import (
	"strings"
	"testing"
)

func TestAStringWithoutSingleQuotesGetsAWarning(t *testing.T) {
	for _, text := range []string{`region = "eu"`, `region = eu`, `"eu" = region`, `n > 1 AND "the-region" <> "eu"`, Exclude(7, `region = "eu"`)} {
		if got := Warning(text); !strings.Contains(got, "write 'eu'") {
			t.Errorf("Warning(%s) = %q", text, got)
		}
	}
	for _, text := range []string{``, `region = 'eu'`, `'eu' = "region"`, `a = (b)`, `a < b`, `a = TRUE`, `note = 'a = "b"'`} {
		if _, err := Parse(text); err != nil || Warning(text) != "" {
			t.Errorf("%s: error %v, warning %q", text, err, Warning(text))
		}
	}
}
