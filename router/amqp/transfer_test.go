package amqp

import (
	"bytes"
	"reflect"
	"testing"
)

// Whenever the shortcut accepts a transfer, the general decoder accepts it with the same result.
func TestTransferShortcutAgreesWithDecoder(t *testing.T) {
	check := func(body []byte) bool {
		got, want := Transfer{Aborted: true, More: true, Settled: Some(true), State: Accepted{}}, Transfer{}
		payload, ok := got.decodeCommon(body)
		if !ok {
			return false
		}
		wantPayload, err := want.decodeAny(body)
		if err != nil || !reflect.DeepEqual(got, want) || !bytes.Equal(payload, wantPayload) {
			t.Fatalf("%x: got %+v and %x, want %+v and %x, error %v", body, got, payload, want, wantPayload, err)
		}
		return true
	}
	for _, x := range []Transfer{
		{DeliveryID: Some[uint32](0), DeliveryTag: []byte{}},
		{Handle: 1, DeliveryID: Some[uint32](1 << 31), DeliveryTag: []byte("tag"), Settled: Some(true)},
		{Handle: 300, DeliveryID: Some[uint32](7), DeliveryTag: make([]byte, MaxTagSize), More: true},
		{DeliveryID: Some[uint32](7), DeliveryTag: []byte("t"), Settled: Some(false), More: true},
	} {
		x.MessageFormat = Some(x.Handle)
		body := append(x.Append(nil), fcTrue, fcNull, fcUint0)
		if !check(body) {
			t.Errorf("the shortcut does not accept %+v", x)
		}
		for i := range body {
			check(body[:i])
			damaged := bytes.Clone(body)
			for v := range 256 {
				damaged[i] = byte(v)
				check(damaged)
			}
		}
	}
}
