package actor

import (
	"context"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/test/check"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
)

// Producer is a publisher with a name, which may send messages again. Its connection is cut at random points, and then it goes to the next node and
// begins there with all that has no outcome. It numbers its messages from 0: two producers give the same message-ids.
type Producer struct {
	*Publisher
	proxies []*proc.Proxy
	window  int

	rng        *rand.Rand // chooses where each connection is cut; owned by the producer's goroutine
	unanswered []produced // in order; owned by its goroutine
	again      int        // messages that were sent more than once; guarded by mu
}

// produced is a message of a Producer.
type produced struct {
	n       int
	message *goamqp.Message
}

// Produce starts a producer.
func (s *Story) Produce(name, address string, window int) *Producer {
	s.T.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	p := &Producer{window: window, rng: testenv.Rand(uint64(crc32.ChecksumIEEE([]byte(name)))),
		Publisher: &Publisher{story: s, name: name, node: s.Cluster.Nodes[0], address: address, cancel: cancel,
			done: make(chan struct{}), answered: map[check.Outcome]int{}}}
	for _, n := range s.Cluster.Nodes {
		p.proxies = append(p.proxies, proc.NewProxy(s.T, n.AMQP))
	}
	s.onStop(p.Stop)
	go p.produce(ctx, s.Ledger.Publisher(s.unique(name), address))
	return p
}

// Again is how many messages it has sent more than once.
func (p *Producer) Again() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.again
}

// produce goes on until it is stopped and everything is accepted.
func (p *Producer) produce(ctx context.Context, page *check.Publisher) {
	defer close(p.done)
	patience := time.Now().Add(Patience)
	for i := 0; len(p.unanswered) > 0 || ctx.Err() == nil; i++ {
		before := p.Accepted()
		err := p.over(ctx, p.proxies[i%len(p.proxies)], page)
		if p.Accepted() > before {
			patience = time.Now().Add(Patience)
		}
		if time.Now().After(patience) {
			p.story.errorf("producer %s: %d messages have no outcome: %v", p.name, len(p.unanswered), err)
			return
		}
	}
}

// over sends over one connection, until that is cut.
func (p *Producer) over(ctx context.Context, proxy *proc.Proxy, page *check.Publisher) error {
	dialling, cancel := soon()
	defer cancel()
	conn, err := goamqp.Dial(dialling, "amqp://"+proxy.Address(), nil)
	if err != nil {
		time.Sleep(10 * time.Millisecond) // its node is down
		return err
	}
	defer conn.Close()
	link, err := amqpclient.NewProducer(dialling, conn, p.address, p.name, p.window)
	if err != nil {
		return err
	}
	var mu sync.Mutex
	var left []produced
	send := func(m produced) error {
		sending, cancel := soon()
		defer cancel()
		err := link.Publish(sending, m.message, func(o amqpclient.Outcome, err error) {
			if o == amqpclient.Unknown {
				mu.Lock()
				left = append(left, m)
				mu.Unlock()
				return
			}
			p.answer(page, m.n, o, err)
		})
		if err != nil {
			mu.Lock()
			defer mu.Unlock()
			left = append(left, m)
		}
		return err
	}
	again := p.unanswered
	p.unanswered = nil
	cut := p.rng.IntN(2 * p.window)
	sent := 0
	for err = nil; err == nil; sent++ {
		if sent == cut && ctx.Err() == nil {
			go proxy.Break()
		}
		if len(again) > 0 {
			err = send(again[0])
			again = again[1:]
			p.mu.Lock()
			p.again++
			p.mu.Unlock()
			continue
		}
		if ctx.Err() != nil {
			break
		}
		err = send(p.next(page))
	}
	closing, cancel := soon()
	defer cancel()
	link.Close(closing) // waits for all answers
	slices.SortFunc(left, func(a, b produced) int { return a.n - b.n })
	p.unanswered = append(left, again...)
	return err
}

func (p *Producer) next(page *check.Publisher) produced {
	n, id := page.Send()
	p.mu.Lock()
	p.sent++
	p.mu.Unlock()
	m := message(id, 100, true)
	m.Properties.MessageID = uint64(n)
	return produced{n, m}
}
