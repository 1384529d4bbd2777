package transcript

import (
	"bytes"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"unicode"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestDecode(t *testing.T) {
	for name, test := range map[string]struct {
		typ        uint8
		body       []byte
		text, json string
	}{
		"heartbeat": {amqp.FrameAMQP, nil, `heartbeat`, `{}`},
		"open": {amqp.FrameAMQP, (&amqp.Open{ContainerID: "billing-1", MaxFrameSize: 65536, ChannelMax: 7,
			OfferedCapabilities: []amqp.Symbol{"A", "B"}, Properties: map[amqp.Symbol]any{"product": "x y"}}).Append(nil),
			`open container-id="billing-1" max-frame-size=65536 channel-max=7 offered-capabilities=[A B] properties={product="x y"}`,
			`{"container-id":"billing-1","max-frame-size":65536,"channel-max":7,"offered-capabilities":["A","B"],"properties":{"product":"x y"}}`},
		"attach": {amqp.FrameAMQP,
			(&amqp.Attach{Name: "in", Handle: 3, Role: amqp.RoleReceiver, SndSettleMode: amqp.SenderUnsettled,
				RcvSettleMode: amqp.ReceiverSecond,
				Source: &amqp.Source{Address: "orders", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever,
					Filter: amqp.FilterSet{{Name: "f", Descriptor: amqp.FilterSelectorCode,
						Value: "color = 'red'"}}, DefaultOutcome: amqp.Modified{DeliveryFailed: true}}, Target: &amqp.Target{}}).Append(nil),
			`attach name="in" handle=3 role=receiver snd-settle-mode=unsettled rcv-settle-mode=second source={address="orders" durable=unsettled-state expiry-policy=never filter={f={descriptor=0x468c00000004 value="color = 'red'"}} default-outcome=modified{delivery-failed=true}} target={}`,
			`{"name":"in","handle":3,"role":"receiver","snd-settle-mode":"unsettled","rcv-settle-mode":"second","source":{"address":"orders","durable":"unsettled-state","expiry-policy":"never","filter":{"f":{"descriptor":"0x468c00000004","value":"color = 'red'"}},"default-outcome":{"type":"modified","delivery-failed":true}},"target":{}}`},
		"transfer": {amqp.FrameAMQP,
			append((&amqp.Transfer{Handle: 0, DeliveryID: amqp.Some(uint32(5)), DeliveryTag: []byte{0, 1},
				Settled: amqp.Some(true)}).Append(nil), "payload"...),
			`transfer handle=0 delivery-id=5 delivery-tag=0x0001 settled=true`,
			`{"handle":0,"delivery-id":5,"delivery-tag":"0x0001","settled":true}`},
		"accepted": {amqp.FrameAMQP,
			(&amqp.Disposition{Role: amqp.RoleReceiver, First: 1, Last: 4, Settled: true, State: amqp.Accepted{}}).Append(nil),
			`disposition role=receiver first=1 last=4 settled=true state=accepted`,
			`{"role":"receiver","first":1,"last":4,"settled":true,"state":{"type":"accepted"}}`},
		"error": {amqp.FrameAMQP, (&amqp.Close{Error: amqp.Errorf(amqp.ErrCondConnectionForced, "bye \x1b[31m")}).Append(nil),
			`close error={condition=amqp:connection:forced description="bye \x1b[31m"}`,
			`{"error":{"condition":"amqp:connection:forced","description":"bye \u001b[31m"}}`},
		"symbolic": {amqp.FrameAMQP,
			amqp.AppendValue(nil, amqp.Described{Descriptor: amqp.Symbol("amqp:detach:list"), Value: []any{uint32(7)}}),
			`detach handle=7`, `{"handle":7}`},
		"more fields than are known": {amqp.FrameAMQP,
			amqp.AppendValue(nil, amqp.Described{Descriptor: amqp.CodeEnd, Value: []any{nil, "x"}}),
			`end field-1="x"`, `{"field-1":"x"}`},
		"sasl-init": {amqp.FrameSASL,
			(&amqp.SASLInit{Mechanism: "PLAIN", InitialResponse: []byte("\x00alice\x00secret"), Hostname: "h"}).Append(nil),
			`sasl-init mechanism=PLAIN initial-response=(13-bytes-hidden) hostname="h"`,
			`{"mechanism":"PLAIN","initial-response":"(13-bytes-hidden)","hostname":"h"}`},
		"sasl-outcome": {amqp.FrameSASL, (&amqp.SASLOutcome{Code: amqp.SASLAuth}).Append(nil), `sasl-outcome code=auth`, `{"code":"auth"}`},
	} {
		t.Run(name, func(t *testing.T) {
			f := Decode(test.typ, test.body)
			want := test.text
			if got := f.String(); got != want {
				t.Errorf("got  %s\nwant %s", got, want)
			}
			b, err := json.Marshal(f.Fields)
			if err != nil || string(b) != test.json {
				t.Errorf("got  %s %v\nwant %s", b, err, test.json)
			}
			if name == "transfer" && string(f.Payload) != "payload" {
				t.Errorf("payload %q", f.Payload)
			}
		})
	}
}

// A password is hidden whatever its type and whichever frame type carries it.
func TestSecretsAreNotShown(t *testing.T) {
	init := func(response any) []byte {
		return amqp.AppendValue(nil,
			amqp.Described{Descriptor: amqp.CodeSASLInit, Value: []any{amqp.Symbol("PLAIN"), response, nil, "secret"}})
	}
	for name, body := range map[string][]byte{
		"binary": init([]byte("secret")), "string": init("secret"), "list": init([]any{"secret"}),
		"not a known composite": []byte("secret"),
		"response":              (&amqp.SASLResponse{Response: []byte("secret")}).Append(nil),
		"challenge":             (&amqp.SASLChallenge{Challenge: []byte("secret")}).Append(nil),
		"outcome":               (&amqp.SASLOutcome{AdditionalData: []byte("secret")}).Append(nil),
	} {
		for _, typ := range []uint8{amqp.FrameSASL, amqp.FrameAMQP} {
			if name == "not a known composite" && typ == amqp.FrameAMQP {
				continue
			}
			f := Decode(typ, body)
			b, err := json.Marshal(f.Fields)
			if text := f.String() + string(b); err != nil || strings.Contains(text, "secret") ||
				strings.Contains(text, fmt.Sprintf("%x", "secret")) {
				t.Errorf("%s in a frame of type %d: %s", name, typ, text)
			}
		}
	}
}

// Long values are truncated.
func TestLongValuesAreTruncated(t *testing.T) {
	long := strings.Repeat("ä", 5000)
	var items []any
	m := amqp.Map{}
	for i := range 100 {
		items = append(items, uint32(i))
		m = append(m, amqp.MapEntry{Key: fmt.Sprint("k", i), Value: long})
	}
	f := Decode(amqp.FrameAMQP, amqp.AppendValue(nil, amqp.Described{Descriptor: amqp.CodeOpen,
		Value: []any{long, long, items, bytes.Repeat([]byte{1}, 5000), nil, nil, nil, nil, nil, m}}))
	line := f.String()
	if len(line) > 64<<10 || !strings.Contains(line, "(10000 bytes)") || !strings.Contains(line, "(68-more)") ||
		!strings.Contains(line, "(5000-bytes)") {
		t.Errorf("%d bytes: %.2000s", len(line), line)
	}
}

// A Stream finds the frames however the input is split.
func TestStreamFindsFramesHoweverTheInputIsSplit(t *testing.T) {
	var b []byte
	b = amqp.HeaderSASL.Append(b)
	b = amqp.AppendSASLFrame(b, &amqp.SASLInit{Mechanism: "ANONYMOUS"})
	b = amqp.HeaderAMQP.Append(b)
	b = amqp.AppendFrame(b, 0, &amqp.Open{ContainerID: "c", ChannelMax: amqp.DefaultChannelMax})
	b = amqp.AppendHeartbeat(b)
	b = append(amqp.AppendTransferFrame(b, 4, &amqp.Transfer{Handle: 1}, 3), "abc"...)
	want := []string{"0 SASL for AMQP 1.0.0", "0 sasl-init mechanism=ANONYMOUS",
		"0 AMQP 1.0.0", `0 open container-id="c"`, "0 heartbeat", "4 transfer handle=1 3"}
	for _, step := range []int{1, 7, len(b)} {
		var got []string
		s := Stream{OnFrame: func(channel uint16, size int, f Frame) {
			line := fmt.Sprint(channel, " ", f.String())
			if len(f.Payload) > 0 {
				line += fmt.Sprint(" ", len(f.Payload))
			}
			got = append(got, line)
		}}
		for rest := b; len(rest) > 0; {
			n := min(step, len(rest))
			s.Write(rest[:n])
			rest = rest[n:]
		}
		if fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("in steps of %d: %q", step, got)
		}
	}
	var got []string
	s := Stream{OnFrame: func(_ uint16, _ int, f Frame) { got = append(got, f.Name) }}
	s.Write([]byte("AMQP\x00\x01\x00\x00"))
	s.Write([]byte{0, 0, 0, 1, 2, 3})
	s.Write([]byte("more"))
	if fmt.Sprint(got) != "[AMQP 1.0.0 unreadable]" {
		t.Errorf("malformed frame: got %q", got)
	}
}

func FuzzRead(f *testing.F) {
	for _, costly := range testenv.CostlyMessages() {
		f.Add(uint8(0), costly)
	}
	for _, costly := range testenv.CostlyBegins() {
		f.Add(uint8(0), costly)
	}
	f.Add(uint8(0), (&amqp.Attach{Name: "x", Source: &amqp.Source{Address: "a"}}).Append(nil))
	f.Add(uint8(1), (&amqp.SASLInit{Mechanism: "PLAIN", InitialResponse: []byte("x")}).Append(nil))
	f.Fuzz(func(t *testing.T, typ uint8, body []byte) {
		testenv.LimitCost(t, len(body))
		message := Message(body, 256)
		if _, err := json.Marshal(message); err != nil || strings.ContainsFunc(message.String(), unicode.IsControl) {
			t.Errorf("as a message: %q, %v", message, err)
		}
		frame := Decode(typ, body)
		if frame.String() == "" {
			t.Error("empty String")
		}
		b, err := json.Marshal(frame.Fields)
		if err != nil || !json.Valid(b) {
			t.Errorf("%s: %v", b, err)
		}
	})
}
