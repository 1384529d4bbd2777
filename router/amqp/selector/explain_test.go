package selector

import (
	"strings"
	"testing"
)

func TestExplainListsTheNamesAndSuggestsOthers(t *testing.T) {
	for text, want := range map[string]string{
		`subject = 'paid'`:        "write amqp.subject instead of subject",
		`correlationId = 'c1'`:    "write amqp.correlation_id instead of correlationId",
		`"content-type" = 'x'`:    "write amqp.content_type instead of content-type",
		`sys.Label = 'paid'`:      "write amqp.subject instead of sys.Label",
		`user.region = 'eu'`:      "write region for user.region",
		`x-retry-count > 1`:       `write "x-retry-count" in double quotes`,
		Exclude(7, `region = eu`): "write 'eu' in single quotes",
	} {
		if got := Explain(text); !strings.Contains(got, want) || strings.Count(got, ";") > 2 {
			t.Errorf("Explain(%s) = %q, want %q", text, got, want)
		}
	}
	for text, want := range map[string]string{
		`n-1 > 0 AND n - m < 9 AND JMSType = 'a-b'`: "it reads the application property n, the application property m, the message field JMSType",
		`label = 'x'`: "it reads the application property label",
		`1 = 2`:       "it reads nothing from the message",
	} {
		if got := Explain(text); got != want {
			t.Errorf("Explain(%s) = %q, want %q", text, got, want)
		}
	}
}
