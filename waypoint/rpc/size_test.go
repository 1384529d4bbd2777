package rpc

import "testing"

// What a message may name at most fits into a body, whatever the numbers are.
func TestTheLargestHeldFitsIntoABody(t *testing.T) {
	const most = 1<<64 - 1
	m := &AttachPrefix{Sub: most, Gen: most, Unacked: make([]UnackedDelivery, MaxUnackedPerMessage), Parked: make([]uint64, MaxUnackedPerMessage)}
	for i := range MaxUnackedPerMessage {
		m.Unacked[i], m.Parked[i] = UnackedDelivery{most, 1<<32 - 1, most}, most
	}
	if n := len(appendMessage(nil, m)); n > MaxPacketBytes/2 {
		t.Errorf("%d bytes", n)
	}
}
