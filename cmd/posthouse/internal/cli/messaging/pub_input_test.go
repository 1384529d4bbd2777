package messaging

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/client"
)

// bodies returns the bodies that p reads from input, with "(too large)" for each that exceeds 20 bytes.
func bodies(t *testing.T, p *pub, input io.Reader) (all []string) {
	t.Helper()
	p.count, p.maxBytes = 1, 20
	next, _, err := p.source([]string{"orders"}, input)
	for err == nil || errors.Is(err, errTooLarge) {
		var m client.Message
		if m, err = next(); err == nil {
			all = append(all, string(m.Body))
		} else if errors.Is(err, errTooLarge) {
			all = append(all, "(too large)")
		}
	}
	if err != io.EOF {
		t.Fatal(err)
	}
	return all
}

func TestLinesAreTextButAFileIsNot(t *testing.T) {
	for name, test := range map[string]struct {
		pub   *pub
		input string
		want  []string
	}{
		"marked lines": {&pub{lines: true}, "\ufeffa\r\n\r\n \t\n b \r\n\r\n", []string{"a", "", " \t", " b ", ""}},
		"JSON lines":   {&pub{lines: true}, "\ufeff{}\r\n\r\n \t\n{}\r\n\r\n", []string{"{}", "{}"}},
		"UTF-16 lines": {&pub{lines: true}, "\xff\xfea\x00\r\x00\n\x00b\x00", []string{"a", "b"}},
		"a long line":  {&pub{lines: true}, "a\n" + strings.Repeat("x", 9000) + "\nb\n", []string{"a", "(too large)", "b"}},
		"a file":       {&pub{file: "-"}, "\xff\xfea\x00\n\n", []string{"\xff\xfea\x00\n\n"}},
		"a large file": {&pub{file: "-"}, strings.Repeat("x", 21), []string{"(too large)"}},
		"a large size": {&pub{size: "100TiB"}, "", []string{"(too large)"}},
	} {
		if got := bodies(t, test.pub, strings.NewReader(test.input)); fmt.Sprintf("%q", got) != fmt.Sprintf("%q", test.want) {
			t.Errorf("%s: got %q, want %q", name, got, test.want)
		}
	}
}

func TestLinesThatEndInCarriageReturnsAreRefused(t *testing.T) {
	if body, err := newLineReader(strings.NewReader("a\rb\r")).nextBody(20); err == nil {
		t.Errorf("got the single message %q", body)
	}
}

// printed returns the line that sub --output json prints for m.
func printed(t *testing.T, m amqp.Message) string {
	t.Helper()
	d := &client.Delivery{Encoded: m.Append(nil)}
	d.Raw, d.DecodeError = client.Decode(d.Encoded)
	var out bytes.Buffer
	if err := newPrintingSub("json").printMessage(viewOf(d, io.Discard), &out, io.Discard); err != nil {
		t.Fatal(err)
	}
	return out.String()
}

// importLine returns the message that an import sends for line.
func importLine(line string, to destination) (*amqp.Message, error) {
	in := importer{to: &to, lines: newLineReader(strings.NewReader(line))}
	m, err := in.next(1 << 20)
	if err != nil {
		return nil, err
	}
	return amqp.DecodeMessage(m.Verbatim)
}

func TestImportTakesWhatSubPrints(t *testing.T) {
	for _, value := range []any{nil, "<é\x1b>", []byte{0xff}, uint64(1<<63 + 1), float32(0.1), time.UnixMilli(5), amqp.UUID{1},
		[]any{}, amqp.Map{{Key: int32(1), Value: time.UnixMilli(5)}}, amqp.Map{{Key: []any{"a list as key"}, Value: "x"}},
		amqp.Described{Descriptor: amqp.Symbol("d"), Value: []any{amqp.Described{Descriptor: uint64(1 << 40), Value: "x"}}},
	} {
		for _, properties := range []amqp.Map{{}, {{Key: "p", Value: value}}} {
			sent := amqp.Message{
				Properties: &amqp.Properties{MessageID: []byte{1}, ReplyTo: "answers"}, ApplicationProperties: properties, Value: value,
			}
			line := printed(t, sent)
			if got, err := importLine(line, destination{}); err != nil || !bytes.Equal(got.Append(nil), sent.Append(nil)) {
				t.Errorf("%s: got %+v, %v", line, got, err)
			}
		}
	}
}

func TestImportRefusesAnEditedLine(t *testing.T) {
	line := printed(t, amqp.Message{
		Properties:            &amqp.Properties{MessageID: "id-1", Subject: "payment"},
		ApplicationProperties: amqp.Map{{Key: "region", Value: "ue"}}, Value: "card 4111",
	})
	for _, edit := range []struct{ field, from, to string }{
		{"body", "card 4111", "card"}, {"body", `"body":"card 4111",`, ""}, {"subject", "payment", "refund"}, {"messageId", "id-1", "id-2"},
		{"properties", `"ue"`, `"eu"`}, {"properties", `"properties":{"region":"ue"},`, ""},
	} {
		_, err := importLine(strings.Replace(line, edit.from, edit.to, 1), destination{})
		if err == nil || !strings.Contains(err.Error(), fmt.Sprintf("%q differs", edit.field)) {
			t.Errorf("%+v: got %v", edit, err)
		}
	}
}

func TestImportKeepsTheAddress(t *testing.T) {
	for _, origin := range []amqp.MapEntry{
		{Key: amqp.Symbol("x-opt-posthouse-address"), Value: "orders.refunded"},
		{Key: amqp.Symbol("x-opt-posthouse-dead-letter"), Value: amqp.Map{{Key: "address", Value: "orders.refunded"}}},
	} {
		line := printed(t, amqp.Message{MessageAnnotations: amqp.Map{origin}, Value: "order"})
		if _, err := importLine(line, destination{address: "orders.paid"}); err == nil || !strings.Contains(err.Error(), `"orders.refunded"`) {
			t.Errorf("to another topic: got %v", err)
		}
		if m, err := importLine(line, destination{address: "orders.refunded"}); err != nil || len(m.MessageAnnotations) != 1 {
			t.Errorf("to its own topic: got %+v, %v", m, err)
		}
		want := amqp.MapEntry{Key: annotationOriginalAddress, Value: "orders.refunded"}
		if m, err := importLine(line, destination{address: "restored", isQueue: true}); err != nil || m.MessageAnnotations[1] != want {
			t.Errorf("to a queue: got %+v, %v", m, err)
		}
	}
}

func TestImportedMessageKeepsItsExchange(t *testing.T) {
	origin := amqp.Map{{Key: amqp.Symbol("x-opt-posthouse-address"), Value: "exchanges/logs/kern.info"}}
	m, err := importLine(printed(t, amqp.Message{MessageAnnotations: origin, Value: "x"}), destination{address: "restored", isQueue: true})
	if err != nil {
		t.Fatal(err)
	}
	m.MessageAnnotations = m.MessageAnnotations[1:] // as the node removes its own annotation
	for _, want := range []amqp.MapEntry{{Key: annotationExchange, Value: "logs"}, {Key: annotationRoutingKey, Value: "kern.info"}} {
		if !slices.Contains(m.MessageAnnotations, want) {
			t.Errorf("%v lacks %v", m.MessageAnnotations, want)
		}
	}
	if line := printed(t, *m); !strings.Contains(line, `"address":"exchanges/logs/kern.info"`) {
		t.Errorf("the address is missing: %s", line)
	}
}

func TestLongLineKeepsItsNumber(t *testing.T) {
	for from, want := range map[int]string{1: "[1 refused 3 4]", 2: "[refused 3 4]", 3: "[3 4]"} {
		p := &pub{producer: "p", lines: true, from: from, maxBytes: 5}
		next, _, _ := p.source([]string{"orders"}, strings.NewReader("a\ntoo long\n\nb\n"))
		next, _ = p.withMessageIDs(next)
		var got []string
		for m, err := next(); err == nil || errors.Is(err, errTooLarge); m, err = next() {
			number, _, _ := strings.Cut(fmt.Sprint(m.ID), "-")
			if err != nil {
				number = "refused"
			}
			got = append(got, number)
		}
		if fmt.Sprint(got) != want {
			t.Errorf("--from %d: got %v, want %s", from, got, want)
		}
	}
}

func TestImportKeepsTheTimeThatIsLeft(t *testing.T) {
	sent := amqp.Message{
		Header:             &amqp.Header{Durable: true, Priority: 7, TTL: amqp.Some(uint32(60_000))},
		MessageAnnotations: amqp.Map{{Key: amqp.AnnotationDeliveryDelay, Value: int64(30_000)}}, Value: "job",
	}
	stored := time.Now()
	line := exportedLine{Time: stored, Expires: stored.Add(time.Minute), Encoded: sent.Append(nil)}
	for waited, left := range map[time.Duration]struct{ ttl, delay int64 }{10 * time.Second: {50_000, 20_000}, 45 * time.Second: {15_000, 0}} {
		want := sent
		want.Header = &amqp.Header{Durable: true, Priority: 7, TTL: amqp.Some(uint32(left.ttl))}
		want.MessageAnnotations = amqp.Map{{Key: amqp.AnnotationDeliveryDelay, Value: left.delay}}
		if got, err := line.message(&destination{}, stored.Add(waited)); err != nil || !bytes.Equal(got, want.Append(nil)) {
			t.Errorf("after %v: got %x, %v, want %x", waited, got, err, want.Append(nil))
		}
	}
	if _, err := line.message(&destination{}, line.Expires); !errors.Is(err, errExpired) {
		t.Errorf("at the end of the TTL: got %v", err)
	}
}

func TestImportSkipsBlankAndExpiredLinesButCountsThem(t *testing.T) {
	expired := strings.Replace(exportOf("old"), "{", `{"expires":"2020-01-01T00:00:00Z",`, 1)
	url, accepted := scriptedNode(t, connScript{credit: 10, accepts: true})
	code, out, stderr := runImport(url, "", "--import", fileWith(t, "\ufeff"+exportOf("a")+" \r\n"+expired+exportOf("b")+"\n{\n"))
	isExplained := strings.Contains(stderr, "line 6: not a line") && strings.Contains(stderr, "of 1 message has passed")
	if ids := accepted(); code != exit.Unsent || fmt.Sprint(ids) != "map[a:true b:true]" || !isExplained {
		t.Errorf("exit %d, and the node accepted %v: %s%s", code, ids, out, stderr)
	}
}
