package transcript

import (
	"encoding/json"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestMessage(t *testing.T) {
	long := strings.Repeat("ä", 400)
	whole := (&amqp.Message{
		Header:                &amqp.Header{Durable: true, TTL: amqp.Some(uint32(5000)), Priority: 4},
		MessageAnnotations:    amqp.Map{{Key: amqp.Symbol("x-opt-a"), Value: int64(7)}},
		Properties:            &amqp.Properties{MessageID: "m1", Subject: "s"},
		ApplicationProperties: amqp.Map{{Key: "shop", Value: "b\x1b"}}, Data: [][]byte{[]byte("order 4711")},
	}).Append(nil)
	for name, test := range map[string]struct {
		payload []byte
		want    string
	}{
		"whole": {whole,
			`{"header":{"durable":true,"ttl":5000},"message-annotations":{"x-opt-a":7},"properties":{"message-id":"m1","subject":"s"},"application-properties":{"shop":"b\u001b"},"body":"order 4711"}`},
		"truncated": {whole[:len(whole)-6],
			`{"header":{"durable":true,"ttl":5000},"message-annotations":{"x-opt-a":7},"properties":{"message-id":"m1","subject":"s"},"application-properties":{"shop":"b\u001b"},"body":"orde...(10 bytes)"}`},
		"truncated header": {whole[:6], `{"truncated":"header"}`},
		"joined emoji":     {(&amqp.Message{Data: [][]byte{[]byte("👨\u200d👩")}}).Append(nil), "{\"body\":\"👨\u200d👩\"}"},
		"binary":           {(&amqp.Message{Data: [][]byte{{0, 1, 255}}}).Append(nil), `{"body":"0x0001ff"}`},
		"long":             {(&amqp.Message{Data: [][]byte{[]byte("x" + long)}}).Append(nil), `{"body":"x` + long[:254] + `...(801 bytes)"}`},
		"value":            {(&amqp.Message{Value: int64(5)}).Append(nil), `{"body":5}`},
		"map":              {(&amqp.Message{Value: amqp.Map{{Key: "a", Value: true}}}).Append(nil), `{"body":{"a":true}}`},
		"sequence":         {(&amqp.Message{Sequences: [][]any{{int64(1), "b"}, {"c"}}}).Append(nil), `{"body":[1,"b"],"more":"...(further-body-sections)"}`},
		"garbage":          {[]byte{0xff, 1}, `{"body":"0xff01"}`},
		"nothing":          {nil, `{}`},
		"truncated binary": {(&amqp.Message{Data: [][]byte{make([]byte, 1000)}}).Append(nil)[:10], `{"body":"0x0000...(1000-bytes)"}`},
		"split character":  {(&amqp.Message{Value: long}).Append(nil)[:11], `{"body":"ä...(800 bytes)"}`},
		"truncated list":   {(&amqp.Message{Value: []any{long}}).Append(nil)[:4], `{"body":"0x005377d0...(not-decoded)"}`},
		"several sections": {(&amqp.Message{Data: [][]byte{{'a'}, {'b'}, {'c'}}}).Append(nil), `{"body":"a","more":"...(further-body-sections)"}`},
	} {
		t.Run(name, func(t *testing.T) {
			if got, err := json.Marshal(Message(test.payload, maxStringBytes)); err != nil || string(got) != test.want {
				t.Errorf("got  %s %v\nwant %s", got, err, test.want)
			}
		})
	}
}

func TestManySmallValuesAreCutOff(t *testing.T) {
	var tree any = amqp.Described{Descriptor: uint64(0)}
	for range 3 {
		tree = slices.Repeat([]any{tree}, 17)
	}
	payload := (&amqp.Message{Value: amqp.Map{{Key: "tree", Value: tree}, {Key: "last", Value: true}}}).Append(nil)
	got := Message(payload, maxStringBytes).String()
	if len(got) > 2*len(payload) || !strings.HasSuffix(got, "-more)] last=true}") {
		t.Errorf("%d bytes became %d, which end with %q", len(payload), len(got), got[max(len(got)-40, 0):])
	}
}

func TestNestingDoesNotMultiplyTheCostOfJSON(t *testing.T) {
	const size = 256 << 10
	var nested any = strings.Repeat("x", size)
	for range amqp.MaxDepth {
		nested = amqp.Map{{Key: "a", Value: nested}}
	}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	_, err := json.Marshal(WholeValue(nested))
	runtime.ReadMemStats(&after)
	if copies := (after.TotalAlloc - before.TotalAlloc) / size; err != nil || copies >= amqp.MaxDepth {
		t.Errorf("got %d copies of the value, %v; want fewer than it has levels", copies, err)
	}
}
