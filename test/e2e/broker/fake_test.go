//go:build e2e

package broker

import (
	"context"
	"crypto/tls"
	"net"
	"slices"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// fake is a broker whose outcomes a test can choose, and which records those that it gets. Its queues survive stop.
type fake struct {
	endpoint.BaseHandler
	t       *testing.T
	address string
	tls     *tls.Config              // nil for plain TCP
	auth    *endpoint.Authentication // nil admits everyone
	product string                   // in the properties of its open
	stop    func()

	mu       sync.Mutex
	queues   map[string][][]byte
	bindings map[string][]string             // the queues of a target address; by default, the one of that name
	missing  string                          // a source address that is refused
	outcome  func(string) amqp.DeliveryState // by message-id; nil accepts everything
	links    []*endpoint.Sender
	received []*amqp.Message     // those that it has accepted
	settled  map[string][]string // the outcomes of each message-id, in order
	inFlight int
}

// malformed is a data section that ends early.
var malformed = []byte{0x00, 0x53, 0x75, 0xa0, 0x09, 'x'}

func newFake(t *testing.T, options ...func(*fake)) *fake {
	f := &fake{t: t, address: unusedAddress(t), queues: map[string][][]byte{}, settled: map[string][]string{}}
	for _, option := range options {
		option(f)
	}
	f.start()
	t.Cleanup(func() { f.stop() })
	return f
}

// fakeAddresses has the addresses of all fakes so far.
var fakeAddresses sync.Map

// unusedAddress returns a free address that no fake has had. The rules of finished tests stay in the shared cluster, and
// would take the messages of a later fake at their broker's address.
func unusedAddress(t *testing.T) string {
	for {
		address := testenv.FreeAddress(t)
		if _, used := fakeAddresses.LoadOrStore(address, true); !used {
			return address
		}
	}
}

func (f *fake) url() string { return "amqp://" + f.address }

// start listens until stop, which drops all connections without a close frame.
func (f *fake) start() {
	// A process that another test is starting holds copies of all sockets, even closed ones, until its exec.
	var l net.Listener
	var err error
	cluster.Eventually(f.t, timeout, func() bool {
		l, err = net.Listen("tcp", f.address)
		return err == nil
	}, func() string { return err.Error() })
	if f.tls != nil {
		l = tls.NewListener(l, f.tls)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			nc, err := l.Accept()
			if err != nil {
				return
			}
			cfg := endpoint.Config{ContainerID: "fake", Authenticate: f.auth, Properties: map[amqp.Symbol]any{"product": f.product}}
			c := endpoint.Accept(nc, cfg, f)
			context.AfterFunc(ctx, c.Abort)
			wg.Go(func() { c.Run(context.Background()) })
		}
	})
	f.stop = func() { l.Close(); cancel(); wg.Wait() }
}

// with calls g with the lock held, and then delivers what it has added.
func (f *fake) with(g func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	g()
	for _, l := range f.links {
		name := l.Remote().Source.Address
		for len(f.queues[name]) > 0 {
			payload := f.queues[name][0]
			if _, err := l.Send(&endpoint.Outgoing{Tail: payload, Cookie: payload}, nil); err != nil {
				break
			}
			f.queues[name] = f.queues[name][1:]
			f.inFlight++
		}
		f.BaseHandler.Credit(l)
	}
}

// put adds messages with the given message-ids to a queue.
func (f *fake) put(queue string, ids ...string) {
	f.with(func() {
		for _, id := range ids {
			m := amqp.Message{Properties: &amqp.Properties{MessageID: id, Subject: id}, Data: [][]byte{[]byte(id)}}
			f.queues[queue] = append(f.queues[queue], m.Append(nil))
		}
	})
}

// ids returns the message-ids of all messages that it has accepted.
func (f *fake) ids() (ids []string) {
	f.with(func() {
		for _, m := range f.received {
			ids = append(ids, m.Properties.MessageID.(string))
		}
	})
	return ids
}

func (f *fake) outcomesOf(id string) (outcomes []string) {
	f.with(func() { outcomes = slices.Clone(f.settled[id]) })
	return outcomes
}

// depth returns the messages that wait in a queue, and those of all queues that are delivered and unsettled.
func (f *fake) depth(queue string) (waiting, inFlight int) {
	f.with(func() { waiting, inFlight = len(f.queues[queue]), f.inFlight })
	return waiting, inFlight
}

func (f *fake) Attached(l endpoint.Link) {
	f.with(func() {
		if r, ok := l.(*endpoint.Receiver); ok {
			r.Accept(l.AttachResponse(), 1000)
		} else if l.Remote().Source.Address == f.missing {
			l.Refuse(amqp.Errorf(amqp.ErrCondNotFound, "no such queue"))
		} else if s := l.(*endpoint.Sender); s.Accept(l.AttachResponse()) {
			f.links = append(f.links, s)
		}
	})
}

func (f *fake) Detached(l endpoint.Link, _ endpoint.Detached) {
	f.with(func() { f.links = slices.DeleteFunc(f.links, func(s *endpoint.Sender) bool { return s == l }) })
}

func (f *fake) Credit(*endpoint.Sender) { f.with(func() {}) }

func (f *fake) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	payload := slices.Clone(d.Message.Bytes())
	m, err := amqp.DecodeMessage(payload)
	if err != nil {
		f.t.Errorf("the broker got a malformed message: %v", err)
		return
	}
	f.with(func() {
		var state amqp.DeliveryState = amqp.Accepted{}
		if f.outcome != nil {
			state = f.outcome(m.Properties.MessageID.(string))
		}
		if _, ok := state.(amqp.Accepted); ok {
			f.received = append(f.received, m)
			queues := f.bindings[r.Remote().Target.Address]
			if queues == nil {
				queues = []string{r.Remote().Target.Address}
			}
			for _, q := range queues {
				f.queues[q] = append(f.queues[q], payload)
			}
		}
		if state != nil { // nil leaves it unsettled
			r.Settle(d.Ref, state, nil)
			r.Grant(1, nil)
		}
	})
}

func (f *fake) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	payload := o.Cookie.([]byte)
	id := "malformed"
	if m, err := amqp.DecodeMessage(payload); err == nil {
		id = m.Properties.MessageID.(string)
	}
	f.with(func() {
		name, outcome := s.Remote().Source.Address, "returned"
		switch o.State.(type) {
		case amqp.Accepted:
			outcome = "accepted"
		case amqp.Rejected:
			outcome = "rejected"
		default:
			f.queues[name] = slices.Insert(f.queues[name], 0, payload)
		}
		f.inFlight--
		f.settled[id] = append(f.settled[id], outcome)
	})
}
