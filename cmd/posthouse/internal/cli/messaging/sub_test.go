package messaging

import (
	"bytes"
	"encoding/json"
	"io"
	"math"
	"reflect"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/client"
)

const terminalEscapes = "\x1b[2J\u009b\u202e\x7f\r\U000e0001"

func TestG15SubPrintsAnyMessage(t *testing.T) {
	for name, value := range map[string]any{
		"NaN":             math.NaN(),
		"infinity":        math.Inf(-1),
		"a distant time":  amqp.Timestamp(math.MaxInt64),
		"a number as key": amqp.Map{{Key: 1.5, Value: 1}},
		"a list as key":   amqp.Map{{Key: []any{1}, Value: 1}},
		"a described key": amqp.Map{{Key: amqp.Described{Descriptor: amqp.Symbol("d"), Value: []any{1}}, Value: 1}},
		"escapes":         terminalEscapes,
	} {
		for _, body := range []any{"order", []any{"order", value}} {
			sent := amqp.Message{
				MessageAnnotations:    amqp.Map{{Key: amqp.Symbol("x-opt-posthouse-sequence"), Value: uint64(7)}},
				ApplicationProperties: amqp.Map{{Key: "p", Value: value}},
				Value:                 body,
			}
			m, _ := output.DecodeMessage(sent.Append(nil))
			var out strings.Builder
			if err := newPrintingSub("json").printMessage(output.NewMessageView(m), &out, io.Discard); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			var got output.MessageView
			if err := json.Unmarshal([]byte(out.String()), &got); err != nil || got.Sequence != 7 || !strings.Contains(got.Body, "order") {
				t.Errorf("%s: printed %q, %v", name, out.String(), err)
			}
		}
	}
}

func TestJSONHasAllOfAnUndecodableMessage(t *testing.T) {
	sent := amqp.Message{Value: amqp.Map{{Key: []any{"a list as key"}, Value: strings.Repeat("long", 100)}}}
	d := &client.Delivery{Encoded: sent.Append(nil)}
	d.Raw, d.DecodeError = client.Decode(d.Encoded)
	var out bytes.Buffer
	if err := newPrintingSub("json").printMessage(viewOf(d, io.Discard), &out, io.Discard); err != nil {
		t.Fatal(err)
	}
	var got struct{ Encoded []byte }
	if err := json.Unmarshal(out.Bytes(), &got); err != nil || !bytes.Equal(got.Encoded, d.Encoded) {
		t.Errorf("printed %s, %v", &out, err)
	}
}

func TestBinaryBodyIsBase64InJSON(t *testing.T) {
	var out strings.Builder
	s := newPrintingSub("json")
	if err := s.printMessage(output.NewMessageView(goamqp.NewMessage([]byte{0xff})), &out, &out); err != nil ||
		out.String() != `{"body":"/w==","bodyEncoding":"base64"}`+"\n" {
		t.Errorf("binary body: %s, %v", &out, err)
	}
}

func TestAddressOfAWildcardDeliveryIsPrinted(t *testing.T) {
	m := &goamqp.Message{Value: "hello", Annotations: goamqp.Annotations{"x-opt-posthouse-address": "orders.eu"}}
	for format, want := range map[string]string{"text": "orders.eu\thello\n", "json": `{"address":"orders.eu","body":"hello"}` + "\n"} {
		var out strings.Builder
		if err := newPrintingSub(format).printMessage(output.NewMessageView(m), &out, &out); err != nil || out.String() != want {
			t.Errorf("got %q, %v, want %q", &out, err, want)
		}
	}
}

func TestGapsArePrinted(t *testing.T) {
	for want, g := range map[string]client.Gap{
		"-- 1,500 messages dropped before this one: max-age\n": {Messages: 1500, Causes: map[client.Cause]uint64{"max-age": 1500}},
		"-- 2 messages dropped before this one: max-age\n-- at most 3 messages bypassed the subscription at nodes that were partitioned when it was created\n": {
			Messages: 5, Causes: map[client.Cause]uint64{"max-age": 2, "partitioned": 3}},
		"-- an unknown number of messages may have bypassed the subscription at 1 node (crashed or still partitioned)\n": {PartitionedUnknown: 1},
	} {
		var b strings.Builder
		if printGap(&b, &g); b.String() != want {
			t.Errorf("%+v is printed as %q, want %q", g, b.String(), want)
		}
	}
}

func TestIdleSubFailsIfItWasDisconnected(t *testing.T) {
	url, _ := scriptedNode(t, connScript{dropsSubscriber: true})
	code, _, stderr := posthouse.Run("sub", "orders", "--idle", "300ms", "--timeout", "600ms", "--url", url)
	if code != exit.Failed || !strings.Contains(stderr, "not attached for 600ms") {
		t.Errorf("exit %d: %s", code, stderr)
	}
}

func TestIdleSubSucceedsOnceItHasReconnected(t *testing.T) {
	url, _ := scriptedNode(t, connScript{dropsSubscriber: true}, connScript{})
	code, _, stderr := posthouse.Run("sub", "orders", "--idle", "300ms", "--url", url)
	if code != 0 || !strings.Contains(stderr, "note: connected ("+url+")\n") {
		t.Errorf("exit %d: %s", code, stderr)
	}
}

func TestEveryLimitSurvivesTheConversionToTheClient(t *testing.T) {
	for _, f := range model.LimitFields() {
		name, unit := clientField(f)
		for value, want := range map[uint64]int64{0: 0, 1500: 1500 * unit, model.Unlimited: client.Unlimited} {
			var limits model.Limits
			*f.At(&limits) = value
			if got := reflect.ValueOf(clientLimits(limits)).FieldByName(name).Int(); got != want {
				t.Errorf("%s: got %d, want %d", f.Name, got, want)
			}
		}
	}
}

// newPrintingSub returns a sub that can only print messages, in the given format.
func newPrintingSub(format string) *sub {
	return &sub{Env: &command.Env{Out: output.Printer{Format: format}}}
}

func TestAdjacentRangesOfAGapArePrintedAsOne(t *testing.T) {
	var b strings.Builder
	printGap(&b, &client.Gap{Messages: 19, Causes: map[client.Cause]uint64{"max-age": 8, "expired": 2, "upstream": 9}, Ranges: []client.GapRange{
		{From: 1, Through: 2, Messages: 2, Cause: "max-age"},
		{From: 3, Through: 5, Messages: 3, Cause: "max-age"},
		{From: 7, Through: 12, Messages: 3, Cause: "max-age"},
		{From: 13, Through: 14, Messages: 2, Cause: "expired"},
		{From: 20, Through: 20, Messages: 9, Cause: "upstream"},
	}})
	const want = `-- 19 messages dropped before this one: 2 expired, 8 max-age, 9 upstream
--   sequence 1 to 5: 5 messages (max-age)
--   sequence 7 to 12: 3 messages (max-age)
--   sequence 13 to 14: 2 messages (expired)
`
	if b.String() != want {
		t.Errorf("got\n%swant\n%s", b.String(), want)
	}
}
