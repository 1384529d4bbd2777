package peering

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// A restricted router cannot borrow the privileges of a member or of another interior router by relaying in its name.
func TestG13PacketsCannotBeForged(t *testing.T) {
	ps, state := newTestPeers(), auth.NewState()
	state.Routers["r1"], state.Routers["r2"] = &auth.Grant{Interior: true}, &auth.Grant{Interior: true}
	state.Routers["edge"] = &auth.Grant{}
	ps.local.Guard = auth.NewGuard(auth.Config{Node: "a", Members: []string{"a", "b"}})
	if err := ps.local.Guard.Update(state.Encode(), false); err != nil {
		t.Fatal(err)
	}
	for from, allowed := range map[string]bool{"r1": true, "edge": true, "a": false, "b": false, "r2": false} {
		delivered := false
		ps.cfg.Deliver = func(string, []byte) { delivered = true }
		m := amqp.Message{Data: [][]byte{[]byte("packet")}}
		if err := ps.handlePacket("r1", m.Append(wire.PacketHeader(from, "a"))); err != nil || delivered != allowed {
			t.Errorf("a packet from %s through r1: delivered: %t, error: %v", from, delivered, err)
		}
	}
}
