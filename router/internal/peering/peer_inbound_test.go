package peering_test

import (
	"testing"

	goamqp "github.com/Azure/go-amqp"

	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/protocol"
)

// A peer that has switched to another connection may still attach a link on the old one, e.g. for a large message. The
// attach is accepted immediately.
func TestAttachOnSupersededPeerConnectionIsAccepted(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, Plain)[0]
		a.Peers.Testing().Add("z")
		conn, err := DialAMQP(t, a.Config.Nodes,
			&goamqp.ConnOptions{ContainerID: "z", Properties: map[string]any{string(wire.PropCluster): "test",
				string(wire.PropNode): "z", string(wire.PropMaxVersion): uint8(protocol.Version)}})
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		s, err := conn.NewSession(Background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		control, err := s.NewSender(Background(t), wire.LinkControl, nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := control.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		if _, err := s.NewSender(Background(t), wire.LinkStream, nil); err != nil {
			t.Error(err)
		}
	})
}
