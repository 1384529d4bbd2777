package router

import (
	"context"
	"maps"
	"net"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// rawSender sends bytes as they are, and hears what becomes of them.
type rawSender struct {
	endpoint.BaseHandler
	attach   amqp.Attach
	credit   chan *endpoint.Sender
	outcomes chan *endpoint.Outcome
}

// sendRaw attaches a raw sender to an address.
func sendRaw(t *testing.T, to net.Addr, address string, properties map[amqp.Symbol]any) *rawSender {
	t.Helper()
	socket, err := net.Dial("tcp", to.String())
	if err != nil {
		t.Fatal(err)
	}
	r := &rawSender{
		attach: amqp.Attach{Name: "raw", SndSettleMode: amqp.SenderUnsettled, Source: &amqp.Source{}, Target: &amqp.Target{Address: address}},
		credit: make(chan *endpoint.Sender, 1), outcomes: make(chan *endpoint.Outcome, 1),
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = endpoint.Client(socket, endpoint.Config{ContainerID: "raw", Properties: properties}, r).Run(ctx)
	}()
	t.Cleanup(func() { cancel(); <-ended })
	return r
}

func (r *rawSender) Opened(c *endpoint.Conn, _ *amqp.Open) {
	session, err := c.Begin()
	if err == nil {
		_, err = session.NewSender(r.attach, nil)
	}
	if err != nil {
		c.Abort()
	}
}

func (r *rawSender) Attached(endpoint.Link) {}

func (r *rawSender) Credit(s *endpoint.Sender) {
	select {
	case r.credit <- s:
	default:
	}
}

func (r *rawSender) Outcome(_ *endpoint.Sender, o *endpoint.Outcome) { c := *o; r.outcomes <- &c }

// send returns the outcome of one message.
func (r *rawSender) send(t *testing.T, payload []byte) amqp.DeliveryState {
	t.Helper()
	timeout := time.After(testTimeout)
	var s *endpoint.Sender
	select {
	case s = <-r.credit:
	case <-timeout:
		t.Fatal("no credit")
	}
	if _, err := s.Send(&endpoint.Outgoing{Tail: payload}, nil); err != nil {
		t.Fatal(err)
	}
	if s.Credit() > 0 {
		r.Credit(s)
	}
	select {
	case o := <-r.outcomes:
		if o.Lost {
			t.Fatal("the link is gone")
		}
		return o.State
	case <-timeout:
		t.Fatal("no outcome")
	}
	return nil
}

// A message that can't be read is rejected with amqp:decode-error, where it is published and, for its head, where a copy comes in from another
// node, whether it would be kept or not. It gets to nobody, and the link lives on.
func TestG11MalformedMessages(t *testing.T) {
	section := func(code byte, value ...byte) []byte { return append([]byte{0x00, 0x53, code}, value...) }
	join := func(parts ...[]byte) (b []byte) {
		for _, p := range parts {
			b = append(b, p...)
		}
		return b
	}
	data := section(0x75, 0xa0, 1, 'x')
	header, delivery, annotations := section(0x70, 0x45), section(0x71, 0xc1, 1, 0), section(0x72, 0xc1, 1, 0)
	gap := amqp.AppendSymbol(nil, annotationGap)
	gaps := join(gap, []byte{0x41}, gap, []byte{0x41})
	bad := map[string][]byte{
		"no sections":                           []byte("hello, world"),
		"a section of the AMQP layer":           join(section(0x10, 0x45), data),
		"a section that is none":                join(section(0x79, 0x45), data),
		"a descriptor of a wrong type":          join([]byte{0x00, 0x41, 0x45}, data),
		"a descriptor cut short":                {0x00, 0x53},
		"a header that is no list":              join(section(0x70, 0x41), data),
		"a header cut short":                    section(0x70, 0xc0, 9, 5, 0x41),
		"a header that claims more":             join(section(0x70, 0xc0, 3, 9, 0x41, 0x41), data),
		"a header with a durable of wrong type": join(section(0x70, 0xc0, 3, 1, 0x52, 1), data),
		"a header twice":                        join(header, header, data),
		"a header too late":                     join(annotations, header, data),
		"delivery annotations that are no map":  join(section(0x71, 0x45), data),
		"delivery annotations of half an entry": join(section(0x71, 0xc1, 2, 1, 0x41), data),
		"delivery annotations cut short":        section(0x71, 0xc1, 40, 2, 0xa3),
		"delivery annotations too late":         join(annotations, delivery, data),
		"annotations that are no map":           join(section(0x72, 0xa0, 1, 'x'), data),
		"annotations of half an entry":          join(section(0x72, 0xc1, 2, 1, 0x41), data),
		"annotations of an unknown format":      join(section(0x72, 0x0f), data),
		"annotations with a key of ours twice":  join(section(0x72, append([]byte{0xc1, byte(len(gaps) + 1), 4}, gaps...)...), data),
		"annotations cut short":                 section(0x72, 0xd1, 0, 0, 1),
	}
	// What only its receivers read; another node has had it checked where it was published.
	bare := map[string][]byte{
		"properties with a number as address": join(section(0x73, 0xc0, 5, 3, 0x40, 0x40, 0x54, 7), data),
		"a body cut short":                    section(0x77, 0xa1, 9, 'x'),
		"a value of an unknown type":          section(0x77, 0xc0, 3, 1, 7, 7),
		"an unknown section behind the body":  join(data, section(0x79, 0x40)),
	}
	good := join(header, delivery, annotations, data)
	to := func(payload []byte) []byte { // as another node does
		var s amqp.Sections
		if complete, err := s.ScanHead(payload); err != nil || !complete {
			return payload
		}
		edit := amqp.Edit{DeliveryAnnotations: []amqp.Change{amqp.Set("x-opt-posthouse-to", "a"), amqp.Set("x-opt-posthouse-path", "b/x/1")}}
		head, err := edit.AppendHead(nil, &s)
		if err != nil {
			return payload
		}
		return append(head, s.Tail()...)
	}
	asItIs := func(payload []byte) []byte { return payload }
	client := func(t *testing.T, r *Router) *rawSender { return sendRaw(t, r.cfg.Clients.Addr(), "a", nil) }
	node := func(t *testing.T, r *Router) *rawSender {
		start := peerOf(r, "b").Start // or it would be another node of that name
		return sendRaw(t, r.cfg.Nodes.Addr(), wire.LinkDirect, map[amqp.Symbol]any{wire.PropCluster: "test", wire.PropNode: "b", wire.PropVersion: uint32(wire.ProtocolVersion), wire.PropStart: start})
	}
	for _, where := range []struct {
		name   string
		store  *fakeStore
		sender func(t *testing.T, r *Router) *rawSender
		made   func([]byte) []byte
	}{
		{"direct", &fakeStore{}, client, asItIs},
		{"captured", &fakeStore{admission: store.Admission{Kind: store.Durable}, onPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}, client, asItIs},
		{"from another node", &fakeStore{}, node, to},
	} {
		t.Run(where.name, func(t *testing.T) {
			routers := start(t, withStore(where.store), plain)
			open, there := receiver(t, routers[0], "a", 100), receiver(t, routers[1], "a", 100)
			reaches(t, routers[0], "a", 2)
			s := where.sender(t, routers[0])
			for _, r := range []*goamqp.Receiver{open, there} {
				go func() {
					for {
						m, err := r.Receive(t.Context(), nil)
						if err != nil {
							return
						}
						if string(m.GetData()) != "x" {
							t.Errorf("got %q", m.GetData())
						}
						_ = r.AcceptMessage(t.Context(), m) // it may be the end
					}
				}()
			}
			all := maps.Clone(bad)
			if where.name != "from another node" {
				maps.Copy(all, bare)
			}
			for name, payload := range all {
				rejected, ok := s.send(t, where.made(payload)).(amqp.Rejected)
				if !ok || rejected.Error == nil || rejected.Error.Condition != amqp.ErrCondDecodeError {
					t.Errorf("%s: %+v", name, rejected)
				}
			}
			if state := s.send(t, where.made(good)); state != (amqp.Accepted{}) {
				t.Errorf("a sound message: %+v", state)
			}
			if n := where.store.len(); where.store.admission.Kind == store.Durable && n != 1 {
				t.Errorf("%d messages were kept, one of them sound", n)
			}
		})
	}
}
