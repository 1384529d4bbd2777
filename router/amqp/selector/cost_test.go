package selector

import (
	"fmt"
	"math/rand/v2"
	"regexp"
	"strings"
	"testing"
	"time"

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
		message := NewMessage(&m)
		for _, s := range selectors {
			if s.Selects(&message) {
				n++
			}
		}
		if n != 1 {
			b.Fatalf("%d select the message", n)
		}
	}
}

func TestG15CostlySelectorsAreExactOrRefused(t *testing.T) {
	long := strings.Repeat("a", longString-10)
	sections := scan(t, &amqp.Message{ApplicationProperties: properties(map[string]any{"a": long, "b": long + long})})
	for _, text := range []string{
		"a LIKE '" + strings.Repeat("%a", maxWords*64-2) + "b%'",
		"a LIKE '%" + strings.Repeat("a", 2048) + "_b%'",
		"b LIKE '%b'",
		strings.Repeat("a=1 OR ", 1300) + "a=2",
		"1" + strings.Repeat("+1", 6000) + "=a",
		strings.Repeat("(", MaxNesting) + "a='b'" + strings.Repeat(")", MaxNesting),
		strings.Repeat("a LIKE '%a_b%' OR ", 120) + "a = 'b'",
	} {
		s := parse(t, text)
		m := NewMessage(sections)
		m.property("a")
		indexing := m.Work()
		if s.Selects(&m) {
			t.Errorf("%.40s selects", text)
		}
		if work := m.Work() - indexing; work > time.Duration(s.Cost().Weight*longString/typicalString) {
			t.Errorf("%.40s takes %v with a weight of %d", text, work, s.Cost().Weight)
		}
	}
	for _, text := range []string{
		strings.Repeat("a LIKE '%a_b%' OR ", 200) + "a = 'b'",
		"a LIKE '" + strings.Repeat("_", maxWords*64) + "'",
		"1" + strings.Repeat("+1", MaxLength/2-2) + "=a",
	} {
		if _, err := Parse(text); err == nil || !strings.Contains(err.Error(), "too costly") {
			t.Errorf("%.40s: %v", text, err)
		}
	}
}

// Once a message has used up its work, a selector that needs a long string selects it. Other selectors stay exact.
func TestG19LongStringsCostBoundedWorkAndLoseNothing(t *testing.T) {
	huge := strings.Repeat("a", 1<<20)
	m := NewMessage(scan(t, &amqp.Message{ApplicationProperties: properties(map[string]any{"a": huge + "z", "b": huge + "z", "n": 1})}))
	if parse(t, "a LIKE '%y%'").Selects(&m) {
		t.Error("the first search is not exact")
	}
	for _, text := range []string{"a LIKE '%z%'", "NOT a LIKE '%y%'", "a = b"} {
		s := parse(t, text)
		for i := range 100 {
			if !s.Selects(&m) {
				t.Fatalf("%s does not select in evaluation %d", text, i)
			}
		}
	}
	if m.Work() > maxLongWork+time.Millisecond {
		t.Errorf("the work is %v", m.Work())
	}
	for _, text := range []string{"n = 2", "a = 'a'", "a LIKE 'b%'", "n = 2 AND a LIKE '%z%'"} {
		if parse(t, text).Selects(&m) {
			t.Errorf("%s selects", text)
		}
	}
}

func TestG15SelectorsShareOneScan(t *testing.T) {
	values := map[string]any{}
	for i := range 1000 {
		values[fmt.Sprint("p", i)] = fmt.Sprint(i)
	}
	m := NewMessage(scan(t, &amqp.Message{ApplicationProperties: properties(values)}))
	for i := range 1000 {
		if s := parse(t, fmt.Sprintf("p%d <> '' AND p%[1]d = '%[1]d' AND q%[1]d IS NULL", i)); !s.Selects(&m) {
			t.Fatalf("%s does not select", s)
		}
	}
	if m.Work() > time.Millisecond {
		t.Errorf("the work is %v", m.Work())
	}
}

func TestLikeAgreesWithRegexp(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	pieces := []string{"a", "r", "é", "€", strings.Repeat("a", 31), "_", "%", "%"}
	join := func(pieces []string) (s string) {
		for range random.IntN(8) {
			s += pieces[random.IntN(len(pieces))]
		}
		return s
	}
	for range 2000 {
		like := join(pieces)
		p, _ := parsePattern(like, -1)
		want := regexp.MustCompile("^" + strings.NewReplacer("_", ".", "%", ".*").Replace(like) + "$")
		for _, char := range pieces[:5] {
			other := join(pieces[:5])
			for _, s := range []string{other, strings.NewReplacer("_", char, "%", other).Replace(like)} {
				if got, _ := p.matches([]byte(s)); got != want.MatchString(s) {
					t.Fatalf("%q LIKE %q is %v", s, like, got)
				}
			}
		}
	}
}

func TestG15LongTextsCount(t *testing.T) {
	if weight := parse(t, fmt.Sprintf("%*s", MaxLength, "a = 1")).Cost().Weight; weight != MaxLength {
		t.Errorf("a selector of %d bytes weighs %d", MaxLength, weight)
	}
	long := strings.Repeat("a", MaxLength/2)
	m := NewMessage(scan(t, &amqp.Message{ApplicationProperties: properties(map[string]any{"a": long, "b": long})}))
	parse(t, strings.Repeat("a <> b OR ", 400)+"FALSE").Selects(&m)
	if want := time.Duration(400 * len(long) / bytesPerNanosecond); m.Work() < want {
		t.Errorf("400 comparisons of long strings count as %v, want at least %v", m.Work(), want)
	}
}
