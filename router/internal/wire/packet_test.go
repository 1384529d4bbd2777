package wire

import (
	"bytes"
	"context"
	"log/slog"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// packetSender owns a PacketQueue, as a router's outbound connection does.
type packetSender struct {
	endpoint.BaseHandler
	local *Local
	mu    sync.Mutex
	queue PacketQueue
}

func (p *packetSender) Opened(c *endpoint.Conn, _ *amqp.Open) {
	s, _ := c.Begin()
	link, _ := s.NewSender(amqp.Attach{Name: LinkWaypoint, SndSettleMode: amqp.SenderSettled,
		Source: &amqp.Source{}, Target: &amqp.Target{Address: LinkWaypoint}}, nil)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.queue.SetLink(link)
}

func (p *packetSender) Attached(endpoint.Link) {}

func (p *packetSender) Credit(*endpoint.Sender) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.queue.Flush(p.local, nil)
}

func (p *packetSender) send(group uint32, packet []byte) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.queue.Send(p.local, group, nil, packet)
}

// packetReceiver records the first byte of each packet. It gives no credit to the link named blocked.
type packetReceiver struct {
	endpoint.BaseHandler
	blocked string
	links   map[string]*endpoint.Receiver
	gate    chan struct{} // if set, the reader waits until it is closed
	got     []byte
}

func (p *packetReceiver) Attached(l endpoint.Link) {
	r, credit := l.(*endpoint.Receiver), uint32(InboundCredit)
	if p.links[l.Name()] = r; l.Name() == p.blocked {
		credit = 0
	}
	r.Accept(l.AttachResponse(), credit)
}

func (p *packetReceiver) Delivered(_ *endpoint.Receiver, d *endpoint.Delivery) {
	if p.gate != nil {
		<-p.gate
	}
	content, _, _, _ := DecodePacket(d.Message.Bytes())
	p.got = append(p.got, content[0])
}

// withPacketQueue connects a PacketQueue to r, and checks afterwards that all memory is released.
func withPacketQueue(t *testing.T, r *packetReceiver, test func(t *testing.T, s *packetSender)) {
	synctest.Test(t, func(t *testing.T) {
		local := &Local{Node: "a", IdleTimeout: time.Minute, Budget: endpoint.NewBudget(1 << 30),
			Logger: slog.New(slog.DiscardHandler)}
		s := &packetSender{local: local}
		r.links = map[string]*endpoint.Receiver{}
		near, far := net.Pipe()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var wg sync.WaitGroup
		wg.Go(func() { _ = endpoint.Client(near, local.PeerConfig(), s).Run(ctx) })
		wg.Go(func() { _ = endpoint.Accept(far, local.PeerConfig(), r).Run(ctx) })
		synctest.Wait()
		test(t, s)
		cancel()
		wg.Wait()
		s.queue.Close()
		if n := local.Budget.Used(); n != 0 {
			t.Errorf("%d bytes of the budget are leaked", n)
		}
	})
}

// A shard whose link has no credit fills the queue up to its bound. The other groups are neither delayed nor refused.
func TestG07BlockedGroupBlocksNoOther(t *testing.T) {
	r := &packetReceiver{blocked: LinkWaypoint + ".1"}
	withPacketQueue(t, r, func(t *testing.T, s *packetSender) {
		packet := make([]byte, 1<<20)
		for s.send(1, packet) {
			if packet[0]++; packet[0] > maxQueuedBytes>>20 {
				t.Fatal("the queue exceeds its bound")
			}
		}
		for _, group := range []uint32{metaGroup, 2, NoGroup} {
			r.got = nil
			sent := s.send(group, []byte("x"))
			synctest.Wait()
			if !sent || string(r.got) != "x" {
				t.Errorf("group %d: sent: %t, received %q", group, sent, r.got)
			}
		}
		r.got = nil
		r.links[r.blocked].Grant(3, nil)
		synctest.Wait()
		if string(r.got) != "\x00\x01\x02" {
			t.Errorf("with 3 credits the blocked link delivered %v, want its first 3 packets", r.got)
		}
	})
}

// On a congested connection, meta's packets overtake the backlogs of the shards, and the shards take turns.
func TestLeaseOvertakesReplay(t *testing.T) {
	r := &packetReceiver{}
	withPacketQueue(t, r, func(t *testing.T, s *packetSender) {
		send := func(group uint32, n int) {
			packet := make([]byte, 60<<10)
			packet[0] = '0' + byte(group)
			for range n {
				s.send(group, packet)
			}
			synctest.Wait()
		}
		for group := range uint32(3) {
			send(group, 1) // attaches the link
		}
		r.got, r.gate = nil, make(chan struct{})
		send(1, 40)
		send(2, 5)
		send(metaGroup, 5)
		close(r.gate)
		synctest.Wait()
		// At most 10 packets of shard 1 were already being written, and lower priorities get one frame in 16.
		lease, other := bytes.LastIndexByte(r.got, '0'), bytes.LastIndexByte(r.got, '2')
		if len(r.got) != 50 || lease-bytes.IndexByte(r.got, '0') > 5 || lease > 16 || other > 26 {
			t.Errorf("the groups' packets arrived in the order %s", r.got)
		}
	})
}
