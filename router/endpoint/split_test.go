package endpoint

import (
	"reflect"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// conversation returns the bytes of a whole client session, including a three-frame delivery. first needs no credit;
// second does.
func conversation() (first, second []byte) {
	b := amqp.HeaderSASL.Append(nil)
	b = append(b, saslFrame(&amqp.SASLInit{Mechanism: "PLAIN", InitialResponse: []byte("\x00alice\x00secret")})...)
	b = amqp.HeaderAMQP.Append(b)
	begin, last := transfer(1), &amqp.Transfer{}
	begin.More = true
	for _, f := range []frame{
		{0, &amqp.Open{ContainerID: "them", Properties: map[amqp.Symbol]any{"product": "p"}}, nil},
		{0, nil, nil},
		{0, &amqp.Begin{IncomingWindow: 100, OutgoingWindow: 100, HandleMax: 100}, nil},
		{0, attach(amqp.RoleSender, 0, "in"), nil},
		{0, attach(amqp.RoleReceiver, 1, "out"), nil},
		{0, credits(1, 0, 7), nil},
		{1, nil, nil},
		{0, transfer(0), []byte("payload")},
		{0, begin, []byte("in ")},
		{0, &amqp.Transfer{More: true}, []byte("three ")},
		{0, last, []byte("parts")},
		{0, &amqp.Disposition{Role: amqp.RoleSender, First: 0, Last: 0, Settled: true}, nil},
		{0, &amqp.Detach{Handle: 0, Closed: true}, nil},
		{0, &amqp.End{}, nil},
		{0, &amqp.Close{}, nil},
	} {
		switch {
		case f.body != nil:
			b = append(b, frameBytes(f.channel, f.body, f.payload)...)
		case f.channel == 0:
			b = amqp.AppendHeartbeat(b)
		default:
			first, b = b, nil
		}
	}
	return first, b
}

func TestFramesSplitAnywhere(t *testing.T) {
	first, second := conversation()
	play := func(t *testing.T, pieces ...[]byte) (calls []string) {
		h := &recorder{credit: 10}
		runScript(t, Config{Authenticate: &Authentication{Check: check}}, false, h, func(peer *testPeer) {
			for _, p := range pieces {
				peer.writeBytes(p)
				peer.skip()
			}
			if err := peer.wantRun(); err != nil {
				t.Errorf("Run: %v", err)
			}
			calls = h.calls
		})
		return calls
	}
	want := play(t, first, second)
	if len(want) != 12 {
		t.Fatalf("got only these handler calls: %q", want)
	}
	for i := 1; i < len(first); i++ {
		if got := play(t, first[:i], first[i:], second); !reflect.DeepEqual(got, want) {
			t.Fatalf("split at %d of %d: got handler calls\n%q\nwant\n%q", i, len(first), got, want)
		}
	}
	for i := 1; i < len(second); i++ {
		if got := play(t, first, second[:i], second[i:]); !reflect.DeepEqual(got, want) {
			t.Fatalf("split at %d of %d: got handler calls\n%q\nwant\n%q", i, len(second), got, want)
		}
	}
	var single [][]byte
	for i := range first {
		single = append(single, first[i:i+1])
	}
	for i := range second {
		single = append(single, second[i:i+1])
	}
	if got := play(t, single...); !reflect.DeepEqual(got, want) {
		t.Fatalf("byte by byte: got handler calls\n%q\nwant\n%q", got, want)
	}
}
