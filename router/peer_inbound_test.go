package router

import (
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/protocol"
)

// A peer that has switched to another connection may still attach a link on the old one, e.g. for a large message. The
// attach is accepted immediately.
func TestAttachOnSupersededPeerConnectionIsAccepted(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a := start(t, plain)[0]
		a.peers.Testing().Add("z")
		conn, err := dialAMQP(t, a.cfg.Nodes,
			&goamqp.ConnOptions{ContainerID: "z", Properties: map[string]any{string(wire.PropCluster): "test",
				string(wire.PropNode): "z", string(wire.PropMaxVersion): uint8(protocol.Version)}})
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		s, err := conn.NewSession(background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		control, err := s.NewSender(background(t), wire.LinkControl, nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := control.Close(background(t)); err != nil {
			t.Fatal(err)
		}
		if _, err := s.NewSender(background(t), wire.LinkStream, nil); err != nil {
			t.Error(err)
		}
	})
}
