package forward_test

import (
	"maps"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/protocol"
)

// A malformed message is rejected with amqp:decode-error, is not delivered, and leaves the link open. Messages from
// clients
// are checked in full, and messages from peers up to the end of their annotations.
func TestG11MalformedMessagesAreRejectedAndTheLinkStaysOpen(t *testing.T) {
	section := func(code byte, value ...byte) []byte { return append([]byte{0x00, 0x53, code}, value...) }
	join := func(parts ...[]byte) (b []byte) {
		for _, p := range parts {
			b = append(b, p...)
		}
		return b
	}
	data := section(0x75, 0xa0, 1, 'x')
	header, delivery, annotations := section(0x70, 0x45), section(0x71, 0xc1, 1, 0), section(0x72, 0xc1, 1, 0)
	gap := amqp.AppendSymbol(nil, AnnotationGap)
	gaps := join(gap, []byte{0x41}, gap, []byte{0x41})
	bad := map[string][]byte{
		"no sections":                          []byte("hello, world"),
		"performative as section":              join(section(0x10, 0x45), data),
		"unknown section":                      join(section(0x79, 0x45), data),
		"descriptor of wrong type":             join([]byte{0x00, 0x41, 0x45}, data),
		"truncated descriptor":                 {0x00, 0x53},
		"header not a list":                    join(section(0x70, 0x41), data),
		"truncated header":                     section(0x70, 0xc0, 9, 5, 0x41),
		"header count too large":               join(section(0x70, 0xc0, 3, 9, 0x41, 0x41), data),
		"durable of wrong type":                join(section(0x70, 0xc0, 3, 1, 0x52, 1), data),
		"duplicate header":                     join(header, header, data),
		"header out of order":                  join(annotations, header, data),
		"delivery annotations not a map":       join(section(0x71, 0x45), data),
		"delivery annotations with odd count":  join(section(0x71, 0xc1, 2, 1, 0x41), data),
		"truncated delivery annotations":       section(0x71, 0xc1, 40, 2, 0xa3),
		"delivery annotations out of order":    join(annotations, delivery, data),
		"annotations not a map":                join(section(0x72, 0xa0, 1, 'x'), data),
		"annotations with odd count":           join(section(0x72, 0xc1, 2, 1, 0x41), data),
		"annotations with unknown format code": join(section(0x72, 0x0f), data),
		"duplicate reserved annotation":        join(section(0x72, append([]byte{0xc1, byte(len(gaps) + 1), 4}, gaps...)...), data),
		"truncated annotations":                section(0x72, 0xd1, 0, 0, 1),
	}
	// Defects in the bare message are detected only by the node that receives it from the client.
	bare := map[string][]byte{
		"numeric address in properties":  join(section(0x73, 0xc0, 5, 3, 0x40, 0x40, 0x54, 7), data),
		"truncated body":                 section(0x77, 0xa1, 9, 'x'),
		"value of unknown type":          section(0x77, 0xc0, 3, 1, 7, 7),
		"unknown section after the body": join(data, section(0x79, 0x40)),
	}
	good := join(header, delivery, annotations, data)
	labeled := func(payload []byte) endpoint.Outgoing {
		label := wire.Label{Address: "a", Path: "b/x/1"}
		return endpoint.Outgoing{Prefix: label.Append(nil), Tail: payload, Format: wire.FormatLabeled}
	}
	unchanged := func(payload []byte) endpoint.Outgoing { return endpoint.Outgoing{Tail: payload} }
	client := func(t *testing.T, r *Router) *endpointtest.Sender {
		return RawSender(t, DialClient(t, r), "a", amqp.SenderUnsettled)
	}
	node := func(t *testing.T, r *Router) *endpointtest.Sender {
		start := PeerOf(r, "b").Start // another value would look like a duplicate node name
		peer := DialEndpoint(t, r.Config.Nodes.Addr(), endpoint.Config{Properties: map[amqp.Symbol]any{wire.PropCluster: "test",
			wire.PropNode: "b", wire.PropMaxVersion: uint8(protocol.Version), wire.PropStart: start}})
		return RawSender(t, peer, wire.LinkDirect, amqp.SenderUnsettled)
	}
	for _, where := range []struct {
		name   string
		store  *FakeStore
		sender func(t *testing.T, r *Router) *endpointtest.Sender
		made   func([]byte) endpoint.Outgoing
	}{
		{"direct", &FakeStore{}, client, unchanged},
		{"captured", &FakeStore{Admission: store.Admission{Kind: store.Durable},
			OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}, client, unchanged},
		{"from a peer", &FakeStore{}, node, labeled},
	} {
		SimulateSubtest(t, where.name, func(t *testing.T) {
			routers := Start(t, WithStore(where.store), Plain)
			local, remote := Receiver(t, routers[0], "a", 100), Receiver(t, routers[1], "a", 100)
			Reaches(t, routers[0], "a", 2)
			s := where.sender(t, routers[0])
			for _, r := range []*goamqp.Receiver{local, remote} {
				go func() {
					for {
						m, err := r.Receive(t.Context(), nil)
						if err != nil {
							return
						}
						if string(m.GetData()) != "x" {
							t.Errorf("got %q", m.GetData())
						}
						_ = r.AcceptMessage(t.Context(), m) // fails if the test has ended
					}
				}()
			}
			transfer := func(payload []byte) amqp.DeliveryState {
				state, err := s.Transfer(t.Context(), where.made(payload))
				if err != nil {
					t.Fatal(err)
				}
				return state
			}
			all := maps.Clone(bad)
			if where.name != "from a peer" {
				maps.Copy(all, bare)
			}
			for name, payload := range all {
				rejected, ok := transfer(payload).(amqp.Rejected)
				if !ok || rejected.Error == nil || rejected.Error.Condition != amqp.ErrCondDecodeError {
					t.Errorf("%s: got %+v, want amqp:decode-error", name, rejected)
				}
			}
			if state := transfer(good); state != (amqp.Accepted{}) {
				t.Errorf("valid message: got %+v, want accepted", state)
			}
			if n := where.store.Len(); where.store.Admission.Kind == store.Durable && n != 1 {
				t.Errorf("stored %d messages, want 1", n)
			}
		})
	}
}
