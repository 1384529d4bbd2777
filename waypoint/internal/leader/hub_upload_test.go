package leader

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Concurrent uploads and fetches of large messages on a lossy network deliver every message intact.
func TestG04LargeMessagesArriveIntactOnAFlakyNetwork(t *testing.T) {
	testenv.Slow(t)
	for seed := range testenv.Seeds(*seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) { runFlakyUploads(t, ts, seed) })
		})
	}
}

func runFlakyUploads(t *testing.T, ts *testShard, seed uint64) {
	sub := ts.subscribe("news", model.Limits{MaxInFlight: 5})
	u := newFlakyNetwork(t, ts, seed)
	defer u.close()
	rnd := rand.New(rand.NewPCG(seed, 5))
	p := &uploader{t: t}
	for range 100 {
		p.list = append(p.list, &largeMessage{size: rnd.Uint64N(20) * rnd.Uint64N(2000)})
	}
	p.list[17].size = 5*rpc.MaxPartBytes + 1
	p.dialer = u.hubs["r1"].Dial(1, p)
	defer p.dialer.Close()
	c := &fetcher{t: t, sub: sub, list: p.list, held: map[uint64]*fetched{}}
	c.dialer = u.hubs["r2"].Dial(1, c)
	defer c.dialer.Close()
	for round := 0; c.acked() < len(p.list); round++ {
		if round > 5000 {
			t.Fatalf("%d of %d messages are consumed and %d published: %+v", c.acked(), len(p.list), p.acked, ts.cursor(sub))
		}
		u.injectFault()
	}
	if n, bytes := ts.machine.UploadUsage(); n != 0 {
		t.Errorf("%d uploads of %d bytes remain, want none", n, bytes)
	}
	if cur := ts.cursor(sub); cur.Acknowledged.Messages != uint64(len(p.list)) {
		t.Errorf("unexpected cursor %+v", cur)
	}
}

type largeMessage struct {
	size   uint64 // of its tail; 0 for a small message
	stored uint64
	sent   uint64 // in the current session
}

// uploader is a publish stream of large messages, in which upload numbers equal publish numbers. Each upload has two
// parts outstanding.
type uploader struct {
	t      *testing.T
	dialer *rpc.Dialer

	mu        sync.Mutex
	stream    uint64
	list      []*largeMessage
	acked     uint64
	published uint64 // in the current session
}

const (
	uploadsAtOnce = 4
	testPartBytes = 3000
)

func (p *uploader) Hello() *pb.Hello {
	p.mu.Lock()
	defer p.mu.Unlock()
	return &pb.Hello{Router: "r1", Incarnation: 1, Stream: p.stream}
}

func (p *uploader) Opened(s *rpc.Session, w *pb.Welcome) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stream, p.acked, p.published = w.Stream, w.LastSeq, w.LastSeq
	live := &pb.ActiveUploads{}
	for i, m := range p.list {
		m.sent = m.stored
		if n := uint64(i + 1); n > w.LastSeq && m.size > 0 {
			live.Uploads = append(live.Uploads, n)
		}
	}
	s.Send(live)
	p.send(s)
}

func (p *uploader) Received(s *rpc.Session, list []rpc.Message) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, m := range list {
		switch m := m.(type) {
		case *rpc.PublishAck:
			if len(m.Exceptions) > 0 {
				p.t.Errorf("unexpected exceptions %+v", m.Exceptions)
			}
			p.acked = max(p.acked, m.Through)
		case *pb.UploadAck:
			x := p.list[m.Upload-1]
			if m.Refusal != nil || m.Through < x.stored || m.Through > x.sent {
				p.t.Errorf("upload %d: got ack through %d with refusal %+v, after %d acknowledged and %d sent",
					m.Upload, m.Through, m.Refusal, x.stored, x.sent)
			}
			x.stored = m.Through
		}
	}
	p.send(s)
}

func (p *uploader) Closed(*rpc.Session, error) {}

// send sends the parts of the next few messages, and publishes in order those that are completely uploaded.
func (p *uploader) send(s *rpc.Session) {
	for i := p.acked; i < min(uint64(len(p.list)), p.acked+uploadsAtOnce); i++ {
		x := p.list[i]
		part := min(x.size, testPartBytes)
		if x.size > rpc.MaxPartBytes {
			part = rpc.MaxPartBytes
		}
		for x.sent < x.size && x.sent < x.stored+2*part {
			n := min(part, x.size-x.sent)
			s.Send(&rpc.UploadPart{Upload: i + 1, Offset: x.sent, Address: "news", Payload: partAt(x.sent+i, int(n))})
			x.sent += n
		}
		if i == p.published && x.stored == x.size {
			p.published++
			item := rpc.PublishItem{StreamSeq: i + 1, Address: "news", Payload: fmt.Appendf(nil, "message %d", i)}
			if x.size > 0 {
				item.Upload, item.TailSize = i+1, x.size
			}
			s.Send(&rpc.PublishBatch{Items: []rpc.PublishItem{item}})
		}
	}
	s.Flush()
}

// fetcher is a link that accepts a message when it has fetched all of it.
type fetcher struct {
	t      *testing.T
	dialer *rpc.Dialer
	sub    uint64
	list   []*largeMessage

	mu     sync.Mutex
	stream uint64
	used   uint64
	next   int // the index of the next expected message
	held   map[uint64]*fetched
	done   int
}

type fetched struct {
	index    int
	tailSize uint64
	got      []byte
	count    uint32
}

func (c *fetcher) Hello() *pb.Hello {
	c.mu.Lock()
	defer c.mu.Unlock()
	return &pb.Hello{Router: "r2", Incarnation: 1, Stream: c.stream}
}

func (c *fetcher) Opened(s *rpc.Session, w *pb.Welcome) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stream, c.used = w.Stream, 0
	a := &pb.Attach{Sub: c.sub, Gen: 1, Credit: 3}
	for seq, h := range c.held {
		a.Unacked = append(a.Unacked, &pb.UnackedDelivery{Seq: seq, Attempts: h.count})
	}
	s.Send(&pb.DeliveryWindow{Bytes: 1 << 40})
	s.Send(a)
	for seq, h := range c.held {
		c.advance(s, seq, h)
	}
	s.Flush()
}

func (c *fetcher) Received(s *rpc.Session, list []rpc.Message) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range list {
		switch m := m.(type) {
		case *rpc.Deliver:
			c.used++
			h := &fetched{index: c.next, tailSize: m.TailSize, count: m.Attempts}
			if string(m.Payload) != fmt.Sprintf("message %d", c.next) || c.held[m.Seq] != nil || m.TailSize != c.list[c.next].size {
				c.t.Errorf("got %q with a tail of %d bytes, want message %d with %d", m.Payload, m.TailSize, c.next, c.list[c.next].size)
			}
			c.next++
			c.held[m.Seq] = h
			c.advance(s, m.Seq, h)
		case *rpc.TailChunk:
			h := c.held[m.Seq]
			if h == nil || m.Gone || m.Offset != uint64(len(h.got)) || len(m.Payload) == 0 {
				c.t.Errorf("unexpected chunk %d+%d of message %d: gone %t, held %t", m.Offset, len(m.Payload), m.Seq, m.Gone, h != nil)
				continue
			}
			h.got = append(h.got, m.Payload...)
			if len(h.got)%fetchBytes == 0 || uint64(len(h.got)) == h.tailSize {
				c.advance(s, m.Seq, h)
			}
		case *rpc.OutcomeAck:
			for _, x := range m.Items {
				if c.held[x.Seq] != nil {
					delete(c.held, x.Seq)
					c.done++
				}
			}
			s.Send(&pb.Credit{Sub: c.sub, Gen: 1, Limit: c.used + 3})
		case *pb.LinkEnded:
			c.t.Errorf("the link ended: %+v", m)
		}
	}
	s.Flush()
}

// fetchBytes is the size of a fetch. It differs from the size of the parts on purpose.
const fetchBytes = 5000

// advance fetches more of a message, or accepts it if it is complete.
func (c *fetcher) advance(s *rpc.Session, seq uint64, h *fetched) {
	if at := uint64(len(h.got)); at < h.tailSize {
		s.Send(&pb.FetchTail{Sub: c.sub, Gen: 1, Seq: seq, Offset: at, Bytes: fetchBytes - at%fetchBytes})
		return
	}
	if !bytes.Equal(h.got, partAt(uint64(h.index), int(h.tailSize))) {
		c.t.Errorf("message %d differs from what was uploaded", h.index)
	}
	s.Send(&rpc.Outcome{Sub: c.sub, Gen: 1, Items: []rpc.OutcomeItem{{Seq: seq, Attempts: h.count, State: rpc.Accepted}}})
}

func (c *fetcher) Closed(*rpc.Session, error) {}

func (c *fetcher) acked() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.done
}
