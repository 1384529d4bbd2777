package peering

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A control message fits the size limit however long the addresses are. An oversized one would be dropped and requested
// forever.
func TestControlMessageFitsSizeLimit(t *testing.T) {
	m := newTestPeers()
	long := strings.Repeat("<", 60_000)
	linked, requests := map[string]bool{}, map[string]anycast.CreditRequest{}
	var messages []*mesh.Message
	for i := range 500 {
		name := fmt.Sprint(long, i)
		linked[name], requests[name] = true, anycast.CreditRequest{Waiting: 1}
		messages = append(messages, &mesh.Message{Interest: []mesh.InterestUpdate{{Set: map[string]uint64{name: 1, name + "0": 1}}}})
	}
	msg := &control{Linked: wire.Chunk(linked), Deleted: wire.Chunk(linked),
		CreditRequests: wire.Chunk(requests), Mesh: meshBatch(messages)}
	if len(msg.Linked) == 0 || len(msg.CreditRequests) == 0 || len(msg.Mesh) == 0 {
		t.Error("the control message has an empty part")
	}
	if size := len(wire.EncodeControl(msg)); uint64(size) > m.local.MaxMessageSize() {
		t.Errorf("the control message has %d bytes, want at most %d", size, m.local.MaxMessageSize())
	}
}

// FuzzControl feeds arbitrary control messages from a peer.
func FuzzControl(f *testing.F) {
	f.Add([]byte(`{"full":true,"serve":{"$waypoint/1":3}}`))
	f.Add([]byte(`{"serve":{"x":-1}}`))
	f.Add([]byte(`{"mesh":[null,{"hello":{"router":"b","boot":1,"has":{"a":{"v":{"b":9,"s":9}}}},"states":[{"router":"b","v":{"b":1,"s":1},"to":{"a":1,"c":0}},{"router":"a","v":{"b":9}}],"wants":[{"router":"b","boot":1,"seq":1,"set":{"x":1}}]}]}`))
	f.Fuzz(func(t *testing.T, packet []byte) {
		testenv.LimitCost(t, len(packet))
		var c control
		if json.Unmarshal(packet, &c) != nil {
			return
		}
		m := newTestPeers()
		routing := m.routing
		other := m.find("b")
		in := &inbound{peers: m, from: other, conn: &endpoint.Conn{}}
		other.setSource(in)
		if !other.handleControl(in, &c) {
			t.Fatal("handleControl ignored the newest connection")
		}
		again := c
		again.Full = true
		other.handleControl(in, &again)
		link, now := routing.up(other, 1), time.Now()
		for range 2 {
			routing.receive(link, c.Mesh)
			now = now.Add(time.Minute)
			routing.step(now, true)
		}
	})
}
