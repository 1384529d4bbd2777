package selector

import (
	"maps"
	"math"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func scan(t testing.TB, m *amqp.Message) *amqp.Sections {
	t.Helper()
	var s amqp.Sections
	if err := s.Scan(m.Append(nil)); err != nil {
		t.Fatal(err)
	}
	return &s
}

func properties(of map[string]any) amqp.Map {
	var m amqp.Map
	for _, key := range slices.Sorted(maps.Keys(of)) {
		m = append(m, amqp.MapEntry{Key: key, Value: of[key]})
	}
	return m
}

// sample returns a message with a property of each relevant type.
func sample() *amqp.Message {
	return &amqp.Message{
		Header: &amqp.Header{Durable: true, Priority: 7, TTL: amqp.Some(uint32(500)), FirstAcquirer: true, DeliveryCount: 2},
		Properties: &amqp.Properties{
			MessageID: "ID:1", CorrelationID: "order", UserID: []byte("ann"), To: "news", Subject: "storm", ReplyTo: "answers",
			AbsoluteExpiryTime: amqp.Some(int64(2000)), CreationTime: amqp.Some(int64(1000)),
			GroupID: "g", GroupSequence: amqp.Some(uint32(3)), ReplyToGroupID: "h",
			ContentType: "application/json", ContentEncoding: "gzip",
		},
		ApplicationProperties: properties(map[string]any{
			"age": int32(17), "price": 2.5, "half": float32(0.5), "nan": math.NaN(),
			"big": uint64(math.MaxUint64), "most": int64(math.MaxInt64), "zero": uint8(0),
			"Country": "UK", "phone": "12993", "word": "foo", "under": "_foo", "accent": "né",
			"empty": "", "quote": "it's", "symbol": amqp.Symbol("s"),
			"urgent": true, "calm": false, "nothing": nil, "bytes": []byte("b"), "since": amqp.Timestamp(5),
			"event-type": "end", "a.b": "dots", "long": strings.Repeat("x", longString+10_000),
			"uuid": amqp.UUID{0xab, 15: 1}, "char": amqp.Char('é'), "tenth": float32(0.1), "double": 0.1,
			"trace":    "panic: " + strings.Repeat("x", 50_000) + " main.go",
			`say "hi"`: 1, "and": 2,
		}),
		Data: [][]byte{nil},
	}
}

// TestSelectorsEvaluateAsJMSSpecifies follows JMS 2.0, 3.8.1.1 to 3.8.1.3, and the AMQP JMS mapping. Each case is t (true), f (false) or u
// (unknown, where neither the selector nor its negation matches).
func TestSelectorsEvaluateAsJMSSpecifies(t *testing.T) {
	m := scan(t, sample())
	for c := range strings.SplitSeq(strings.TrimSpace(selected), "\n") {
		want, text, ok := strings.Cut(strings.TrimSpace(c), " ")
		if !ok {
			continue
		}
		s, err := Parse(text)
		if err != nil {
			t.Errorf("%s: %v", text, err)
			continue
		}
		opposite, err := Parse("NOT (" + text + ")")
		if err != nil {
			t.Errorf("NOT (%s): %v", text, err)
			continue
		}
		got := "u"
		switch {
		case s.Match(m) && opposite.Match(m):
			got = "both"
		case s.Match(m):
			got = "t"
		case opposite.Match(m):
			got = "f"
		}
		if got != want {
			t.Errorf("%s: %s, want %s", text, got, want)
		}
		if s.String() != text {
			t.Errorf("String of %q is %q", text, s)
		}
	}
}

const selected = `
t Country = 'UK'
f Country = 'uk'
u country = 'UK'
t quote = 'it''s'
t empty = ''
t accent = 'né'
t symbol = 's'
t age = 17
t age = 17L AND age = 0x11 AND age = 021 AND age = 0b10001 AND age = 1_7
t age = +17 AND age = - -17 AND -age = -17
t price = 2.5 AND price = 25e-1 AND price = .25E+1 AND price = 2.5d AND half = .5f
t 7. = 7
t -9223372036854775808 < -9223372036854775807
t 0xFFFFFFFFFFFFFFFF = -1
t TRUE
f false
t urgent
f calm
t urgent = TRUE AND calm <> true
t urgent AND NOT calm

t age > 16 AND age >= 17 AND age < 18 AND age <= 17 AND age <> 18
f age > 17 OR age < 17 OR age <> 17
t age > 16.9 AND price < 3
t big > 9223372036854775807
t most = 9223372036854775807
f nan = nan OR nan < 1 OR nan >= 1
t since = 5

f Country = 17 AND TRUE
f Country = 17
f Country <> 17
f age = '17'
f age <> '17'
f urgent = 'true'
f urgent = 1
f Country < phone
f Country >= Country
f bytes = 'b'
f bytes <> 'b'
f long = 'x'
t long = long AND long <> '' AND long LIKE 'x%x' AND long LIKE '%x_' AND long NOT IN ('x')
f long LIKE '%y%'
t uuid = 'ab000000-0000-0000-0000-000000000001' AND uuid LIKE 'ab%' AND uuid IN ('ab000000-0000-0000-0000-000000000001')
f uuid = 'ab000000-0000-0000-0000-000000000002'
t char = 'é' AND char <> 'e' AND char LIKE '_'
t tenth = 0.1f AND tenth IN (0.1F) AND tenth BETWEEN 0.1f AND 0.1f AND -tenth = -0.1f AND tenth = 0.100000001f
t tenth * 3 = 0.3f AND tenth + 0.2f = 0.3f
f tenth > 0.1f OR tenth = 0.1
t double = 0.1 AND double = 0.1f
t trace LIKE 'panic:%x main%' AND trace <> 'x' AND trace = trace

u missing = 1
u missing <> 1
u missing = missing
u nothing = 'x'
u missing
u Country
u missing > 1 AND TRUE
f missing > 1 AND FALSE
t missing > 1 OR TRUE
u missing > 1 OR FALSE
u NOT missing > 1
u missing AND nothing
t missing IS NULL AND nothing IS NULL AND Country IS NOT NULL
f Country IS NULL
t bytes IS NOT NULL AND long IS NOT NULL
t (missing = 1) IS NULL

t FALSE AND FALSE OR TRUE
f FALSE AND (FALSE OR TRUE)
f NOT TRUE OR FALSE
t NOT FALSE AND TRUE
t not Country = 'US' And tRUE
t 2 + 3 * 4 = 14
t (2 + 3) * 4 = 20
t 10 - 3 - 2 = 5
t 100 / 10 / 5 = 2
t 17 / 4 = 4
t 17 / 4.0 = 4.25
t age * 2 - 4 = 30 AND age / 2 = 8
t -2 * -3 = 6
t 1 - -1 = 2
t most + 1 < 0
t (-9223372036854775808) / -1 < 0
u age / 0 = 1
u age / zero = 1
t age / 0.0 > most
t age % 2 = 1 AND age%17 = 0
t 2 + 7 % 4 * 2 = 8
t 2 * 7 % 4 = 2
t 17 % 10 % 4 = 3
t -7 % 4 = -3 AND 7 % -4 = 3
t most % 10 = 7
t (-9223372036854775808) % -1 = 0
t 7.5 % 2 = 1.5 AND -7 % 2.5 = -2
u age % zero = 0
f age % 0.0 = 0 OR age % 0.0 > 0 OR age % 0.0 < 0
u missing % 2 = 0
u age % missing = 0
u Country % 2 = 0
u missing + 1 = 1
u Country + 1 = 1
u -Country = 1

t age BETWEEN 15 AND 19
t age BETWEEN 17 AND 17
f age NOT BETWEEN 15 AND 19
f age BETWEEN 18 AND 19
t age NOT BETWEEN 18 AND 19
t age BETWEEN 15 AND 19 AND TRUE
t age BETWEEN price * 2 AND 10 + 7
u missing BETWEEN 15 AND 19
u missing NOT BETWEEN 15 AND 19
u age BETWEEN 15 AND missing
f age BETWEEN 18 AND missing
t age NOT BETWEEN 18 AND missing
f Country BETWEEN 15 AND 19
f Country NOT BETWEEN 15 AND 19

t Country IN ('UK', 'US', 'France')
f Country IN ('US')
f Country NOT IN ('UK')
t Country NOT IN ('US')
u missing IN ('UK')
u missing NOT IN ('UK')
t age IN (1, -17, 17.0)
u age IN ('17')
u age NOT IN ('17', '18')
u urgent NOT IN ('true')
u bytes NOT IN ('a')
u Country NOT IN (1, 2)
t age NOT IN (1, 2.5)
t age NOT IN ('17', 18) AND age IN ('18', 17)

t phone LIKE '12%3'
t phone LIKE '12%993'
f phone LIKE '12%4'
f phone NOT LIKE '12%3'
t word LIKE 'f_o' AND word LIKE '%' AND word LIKE 'foo' AND word LIKE '%%o_'
f word LIKE 'f' OR word LIKE 'o%' OR word LIKE 'foo_' OR word LIKE '__' OR word LIKE 'F%'
t under LIKE '\_%' ESCAPE '\'
f word LIKE '\_%' ESCAPE '\'
t under LIKE 'é_%' ESCAPE 'é'
t accent LIKE 'n_' AND accent LIKE '_é' AND accent LIKE '%é'
f accent LIKE 'n__'
t empty LIKE '' AND empty LIKE '%%'
f empty LIKE '_' OR word LIKE ''
u missing LIKE '%'
u missing NOT LIKE '%'
u age LIKE '1%'
t 'aXbXbc' LIKE 'a%bc'
t 'aabaab' LIKE '%aab'
f 'aabaab' LIKE '%aab%aab%aab'
t '�%' LIKE '�\%' ESCAPE '\'
f 'x' LIKE '�%'
t '100%' LIKE '100!%' ESCAPE '!'

t "event-type" = 'end' AND a.b = 'dots' AND "a.b" = 'dots' AND "say ""hi""" = 1 AND "and" = 2
t JMSMessageID = 'ID:1' AND amqp.message_id = 'ID:1'
t JMSCorrelationID = 'order' AND amqp.correlation_id = 'order'
t JMSTimestamp = 1000 AND JMSExpiration = 2000
t JMSPriority = 7 AND JMSPriority BETWEEN 5 AND 9
t JMSDeliveryMode = 'PERSISTENT' AND amqp.durable
t JMSType = 'storm' AND amqp.subject LIKE 'st%'
f JMSRedelivered
t JMSDestination = 'news' AND JMSReplyTo = 'answers'
t JMSXGroupID = 'g' AND JMSXGroupSeq = 3 AND JMSXUserID = 'ann'
t amqp.ttl = 500 AND amqp.first_acquirer AND amqp.delivery_count = 2
t amqp.content_type = 'application/json' AND amqp.content_encoding = 'gzip' AND amqp.user_id = 'ann'
t amqp.group_id = 'g' AND amqp.group_sequence = 3 AND amqp.reply_to_group_id = 'h'
u JMSXAppID = 'x'
u JMS_AMQP_CONTENT_TYPE = 'x'
`

func TestEmptySelectsEverything(t *testing.T) {
	for _, text := range []string{"", " \t\r\n\f"} {
		s, err := Parse(text)
		if err != nil || !s.Match(scan(t, &amqp.Message{})) {
			t.Errorf("%q: %v", text, err)
		}
	}
}

// Field values of a message without header and properties.
func TestAbsentFieldsHaveTheirJMSDefaults(t *testing.T) {
	for _, text := range []string{
		"JMSPriority = 4", "JMSDeliveryMode = 'NON_PERSISTENT'", "NOT JMSRedelivered",
		"JMSExpiration = 0", "JMSMessageID IS NULL", "JMSCorrelationID IS NULL",
		"amqp.message_id IS NULL", "JMSTimestamp IS NULL", "JMSType IS NULL", "JMSXUserID IS NULL", "any IS NULL",
		"amqp.ttl IS NULL", "NOT amqp.first_acquirer", "amqp.delivery_count = 0", "amqp.content_type IS NULL",
	} {
		if s, err := Parse(text); err != nil || !s.Match(scan(t, &amqp.Message{})) {
			t.Errorf("%s: %v", text, err)
		}
	}
}

func TestEveryFieldOfTheHeaderAndPropertiesHasAName(t *testing.T) {
	names := map[string]bool{}
	for name := range fieldNames {
		names[strings.ReplaceAll(name, "_", "")] = true
	}
	for _, section := range []reflect.Type{reflect.TypeFor[amqp.Header](), reflect.TypeFor[amqp.Properties]()} {
		for _, f := range reflect.VisibleFields(section) {
			if f.IsExported() && !names["amqp."+strings.ToLower(f.Name)] {
				t.Errorf("no selector can test %s.%s", section.Name(), f.Name)
			}
		}
	}
}

func TestManualListsEveryFieldName(t *testing.T) {
	manual, err := os.ReadFile("../../../deploy/docs/guides/selectors.md")
	if err != nil {
		t.Fatal(err)
	}
	for name := range fieldNames {
		if !strings.Contains(string(manual), "`"+name+"`") {
			t.Errorf("selectors.md does not list %s", name)
		}
	}
}

func TestMessageAndCorrelationIDsFollowTheJMSMapping(t *testing.T) {
	id := amqp.UUID{0x12, 15: 0xab}
	for _, c := range []struct {
		id                          any
		message, correlation, plain string
	}{
		{"ID:a", "ID:a", "ID:a", "ID:a"},
		{"a", "ID:AMQP_NO_PREFIX:a", "a", "a"},
		{"ID:AMQP_UUID:a", "ID:AMQP_STRING:ID:AMQP_UUID:a", "ID:AMQP_STRING:ID:AMQP_UUID:a", "ID:AMQP_UUID:a"},
		{"ID:AMQP_x", "ID:AMQP_x", "ID:AMQP_x", "ID:AMQP_x"},
		{uint64(math.MaxUint64), "ID:AMQP_ULONG:18446744073709551615", "ID:AMQP_ULONG:18446744073709551615", "18446744073709551615"},
		{uint64(0), "ID:AMQP_ULONG:0", "ID:AMQP_ULONG:0", "0"},
		{[]byte{1, 0xab}, "ID:AMQP_BINARY:01AB", "ID:AMQP_BINARY:01AB", "\x01\xab"},
		{id, "ID:AMQP_UUID:" + id.String(), "ID:AMQP_UUID:" + id.String(), id.String()},
	} {
		m := Message{sections: *scan(t, &amqp.Message{Properties: &amqp.Properties{MessageID: c.id, CorrelationID: c.id}})}
		for f, want := range map[field]string{jmsMessageID: c.message, jmsCorrelationID: c.correlation,
			messageID: c.plain, correlationID: c.plain} {
			if v := m.field(f); v.kind != text || string(v.s) != want {
				t.Errorf("%v as field %d: %q, want %q", c.id, f, v.s, want)
			}
		}
	}
}

// An error gives the position, the expectation and a remedy.
func TestParseErrorsSayWhatIsWrongAndWhere(t *testing.T) {
	for text, want := range map[string]string{
		"a = ":                                "character 5: expected a name or a value, found the end",
		"a 'x'":                               "character 3: expected an operator or the end, found the string 'x'",
		"é = 'x' b":                           "character 9: expected an operator or the end, found the name b",
		"a = 'x":                              "character 5: unterminated string",
		`"a = 1`:                              "character 1: unterminated name",
		"a != 1":                              "character 3: != is not an operator; use <>",
		"a == 1":                              "character 4: expected a name or a value, found =",
		"a = #":                               "character 5: unexpected '#'",
		"a = NULL":                            "character 5: cannot compare with NULL: use IS NULL",
		"a IS 5":                              "character 6: expected NULL after IS, found 5",
		"in = 1":                              "character 1: expected a name or a value, found the keyword IN",
		"(a = 1":                              "character 7: expected ) to close the (, found the end",
		"a = 1)":                              "character 6: expected an operator or the end, found )",
		"a = 1 = 2":                           "character 7: expected an operator or the end, found =",
		"5":                                   "character 1: expected a condition, found a number",
		"a = 1 AND 'x'":                       "character 11: expected a condition, found a string",
		"a OR b + 1":                          "character 6: expected a condition, found a number",
		"NOT 5":                               "character 5: expected a condition, found a number",
		"a < 'x'":                             "character 5: expected a number, found a string",
		"a BETWEEN 1 AND 'x'":                 "character 17: expected a number, found a string",
		"a BETWEEN 1 OR 2":                    "character 13: expected AND after BETWEEN and the lower limit",
		"a + 'x' = 1":                         "character 5: expected a number, found a string",
		"event-type = 'x'":                    `character 12: a number and a string are never equal (put a name that contains "-" in double quotes: "event-type")`,
		"event-type LIKE 'x'":                 `in double quotes`,
		"a NOT 5":                             "character 7: expected BETWEEN, IN or LIKE after NOT, found 5",
		"a IN 5":                              "character 6: expected ( after IN, found 5",
		"a IN ()":                             "character 7: expected a name or a value, found )",
		"a IN (b)":                            "character 7: expected a string or a number in the list after IN, found the name b",
		"a IN ('b'":                           "character 10: expected ) or a comma in the list after IN, found the end",
		"a LIKE b":                            "character 8: expected a pattern in single quotes after LIKE, found the name b",
		"a LIKE 'b' ESCAPE 'cd'":              "character 19: expected one character in single quotes after ESCAPE",
		"a LIKE 'b' ESCAPE '%'":               "character 19: expected one character",
		"a LIKE 'b!' ESCAPE '!'":              "character 8: the pattern ends with its escape character !",
		"a = 09":                              "character 5: 09 is not a valid number: a leading 0 makes it octal",
		"a = 9223372036854775808":             "character 5: 9223372036854775808 is out of range",
		"a = 1e999":                           "character 5: 1e999 is out of range",
		"a = 1x":                              "character 5: 1x is not a valid number",
		"2nd = 1":                             "character 1: 2nd is not a valid number; put names that begin with a digit in double quotes",
		"JMSPriorty = 1":                      "character 1: JMSPriorty is not a message field",
		"amqp.body = 1":                       "character 1: amqp.body is not a message field",
		"a b" + strings.Repeat("c", 50):       "found the name b" + strings.Repeat("c", 29) + "...",
		"a = '\xff'":                          "not UTF-8",
		strings.Repeat(" ", MaxLength+1):      "32769 bytes is too long, maximum is 32768",
		strings.Repeat("(", 65) + "a":         "character 66: nested deeper than 64",
		strings.Repeat("NOT ", 65) + "a":      "nested deeper than 64",
		strings.Repeat("- ", 65) + "a=1":      "nested deeper than 64",
		"a+b+c+d+e+f+g+h+i+j+k+l+m+n+o+p+q=1": "character 33: more than 16 different application properties",
	} {
		if _, err := Parse(text); err == nil || !strings.HasPrefix(err.Error(), "selector") || !strings.Contains(err.Error(), want) {
			t.Errorf("%.40s: %v\n\twant %s", text, err, want)
		}
	}
}

func FuzzSelector(f *testing.F) {
	for _, costly := range testenv.CostlyMessages() {
		f.Add("amqp.message_id = 'x' OR JMSMessageID = 'x'", costly)
	}
	payload := sample().Append(nil)
	for c := range strings.SplitSeq(selected, "\n") {
		if _, text, ok := strings.Cut(c, " "); ok {
			f.Add(text, payload)
		}
	}
	f.Add("a = 'x", payload)
	f.Add("JMSMessageID LIKE '%' OR amqp.correlation_id LIKE '%'", []byte{0, 0x53, 0x73, 0xc0, 3, 1, 0x80, 0})
	f.Fuzz(func(t *testing.T, text string, payload []byte) {
		testenv.LimitCost(t, len(text)+len(payload))
		s, err := Parse(text)
		if err != nil {
			return
		}
		var m amqp.Sections
		_ = m.Scan(payload)
		selects := s.Match(&m)
		if again := s.Match(&m); again != selects {
			t.Fatalf("%q selects %v, then %v", text, selects, again)
		}
		if opposite, err := Parse("NOT(" + text + ")"); err == nil && selects && opposite.Match(&m) {
			t.Fatalf("%q and its opposite are both true", text)
		}
	})
}
