package bridge

import (
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
)

func TestG03MessageFollowsTheNewestOfItsAddressThatMayBeRefused(t *testing.T) {
	c := chains{}
	send := func(address string, number, wantAfter uint64) *message {
		t.Helper()
		m := &message{address: address, stamp: model.Stamp{Number: number, Checksum: number}}
		if after := c.add(m); after != wantAfter {
			t.Errorf("message %d follows %d, want %d", number, after, wantAfter)
		}
		return m
	}
	accepted := send("pump", 1, 0)
	send("pump", 2, 1)
	other := send("valve", 3, 0)
	oversized := send("pump", 4, 2)
	for _, m := range []*message{accepted, other, oversized} {
		c.remove(m)
	}
	send("pump", 1, 2) // repeated after an ack-timeout
	send("pump", 5, 2)
	send("valve", 6, 0)
}
