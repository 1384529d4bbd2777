package rpc

import "testing"

// What a message may name at most fits into a body, whatever the numbers are.
func TestTheLargestHeldFitsIntoABody(t *testing.T) {
	const most = 1<<64 - 1
	m := &HeldBefore{Sub: most, Gen: most, Held: make([]Held, MaxHeld), Parked: make([]uint64, MaxHeld)}
	for i := range MaxHeld {
		m.Held[i], m.Parked[i] = Held{most, 1<<32 - 1, most}, most
	}
	if n := len(appendMessage(nil, m)); n > MaxBody/2 {
		t.Errorf("%d bytes", n)
	}
}
