package selector

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

func parse(t testing.TB, text string) *Selector {
	t.Helper()
	s, err := Parse(text)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// typical holds common selectors, covering each kind of operator and the fields that need no formatting.
var typical = []string{
	"Country = 'UK'", `"event-type" = 'end' AND age > 16`, "Country IN ('US', 'UK') OR missing IS NULL",
	"word LIKE 'f%'", "age BETWEEN 10 AND 2 * 10", "price < 3",
	"JMSType = 'storm' AND JMSPriority > 4 AND JMSDeliveryMode = 'PERSISTENT'", "JMSCorrelationID = 'order'",
	"JMSMessageID = 'ID:1'", "JMSTimestamp > 5", "urgent",
}

func TestMatchAllocatesNothing(t *testing.T) {
	payload := sample().Append(nil)
	for _, text := range typical {
		s := parse(t, text)
		match := func() bool {
			var m amqp.Sections
			return m.Scan(payload) == nil && s.Match(&m)
		}
		if !match() {
			t.Errorf("%s does not select the sample", text)
		}
		if n := testing.AllocsPerRun(100, func() { match() }); n > 0 {
			t.Errorf("%s: %v allocations", text, n)
		}
	}
}

func BenchmarkMatch(b *testing.B) {
	m := scan(b, sample())
	for _, text := range typical[:4] {
		s := parse(b, text)
		b.Run(text, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				s.Match(m)
			}
		})
	}
}

// BenchmarkThousandSelectors matches one message against 1000 different selectors.
func BenchmarkThousandSelectors(b *testing.B) {
	payload := scan(b, &amqp.Message{
		Properties: &amqp.Properties{MessageID: "1", To: "notifications.info"},
		ApplicationProperties: properties(map[string]any{"event": "compute.instance.create.end",
			"host": "node-17", "tenant": "t-500", "size": 5}),
		Data: [][]byte{make([]byte, 1000)},
	}).Payload()
	selectors := make([]*Selector, 1000)
	for i := range selectors {
		selectors[i] = parse(b, fmt.Sprintf("tenant = 't-%d'", i))
	}
	b.ReportAllocs()
	for b.Loop() {
		var m amqp.Sections
		if err := m.Scan(payload); err != nil {
			b.Fatal(err)
		}
		n := 0
		for _, s := range selectors {
			if s.Match(&m) {
				n++
			}
		}
		if n != 1 {
			b.Fatalf("%d select the message", n)
		}
	}
}

// Worst-case selectors and messages finish quickly. The test timeout is the only time limit.
func TestHostile(t *testing.T) {
	long := strings.Repeat("a", MaxLength-10)
	m := scan(t, &amqp.Message{ApplicationProperties: properties(map[string]any{"a": long, "b": long + strings.Repeat("b", MaxLength)})})
	for _, text := range []string{
		"a LIKE '" + strings.Repeat("%a", MaxLength/2-10) + "b'",
		"b LIKE '%'",
		strings.Repeat("a=1 OR ", 500) + "a=2",
		"1" + strings.Repeat("+1", 2000) + "=a",
		strings.Repeat("(", MaxNesting) + "a='b'" + strings.Repeat(")", MaxNesting),
		"(" + strings.Repeat("a LIKE '%a_b' OR ", 200) + "a = 'b') AND b = 'other'", // the limit waives only the patterns
	} {
		if s := parse(t, text); s.Match(m) {
			t.Errorf("%.40s selects", text)
		}
	}
	for _, text := range []string{
		"a LIKE '%" + strings.Repeat("a", MaxLength/2) + "_b'",
		"NOT (" + strings.Repeat("a LIKE '%a_b' OR ", 200) + "a = 'b')",
		strings.Repeat("a LIKE '%a_b' OR ", 200) + "a = 'b'",
		"(" + strings.Repeat("a LIKE '%a_b' OR ", 200) + "a = 'b') = FALSE",
	} {
		if s := parse(t, text); !s.Match(m) {
			t.Errorf("%.40s does not match, so the step limit was not applied", text)
		}
	}
}
