package actor

import (
	"context"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Producer is a named publisher that relies on deduplication. Its connection breaks at random points; it then connects
// to the next node and resends all messages without an outcome. Its message-ids count from 0, so two producers use the
// same ones.
type Producer struct {
	*Publisher
	proxies []*cluster.Proxy
	window  int

	rng       *rand.Rand // chooses when each connection breaks; owned by the producer's goroutine
	unsettled []produced // in order; owned by the producer's goroutine
	resent    int        // messages sent more than once; guarded by mu
}

// produced is a message of a Producer.
type produced struct {
	n       int
	message *goamqp.Message
}

// Produce starts a producer.
func (s *Scenario) Produce(name, address string, window int) *Producer {
	s.T.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	p := &Producer{window: window, rng: testenv.Rand(uint64(crc32.ChecksumIEEE([]byte(name)))),
		Publisher: &Publisher{scenario: s, name: name, node: s.Cluster.Nodes[0], address: address, cancel: cancel,
			done: make(chan struct{}), outcomes: map[ledger.Outcome]int{}}}
	for _, n := range s.Cluster.Nodes {
		p.proxies = append(p.proxies, cluster.NewProxy(s.T, n.AMQP))
	}
	s.onStop(p.Stop)
	go p.produce(ctx, s.Ledger.Publisher(s.unique(name), address))
	return p
}

// Resent returns the number of messages that were sent more than once.
func (p *Producer) Resent() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.resent
}

// produce runs until ctx is done and every message has an outcome.
func (p *Producer) produce(ctx context.Context, record *ledger.Publisher) {
	defer close(p.done)
	deadline := time.Now().Add(Timeout)
	for i := 0; len(p.unsettled) > 0 || ctx.Err() == nil; i++ {
		before := p.Accepted()
		err := p.sendUntilBroken(ctx, p.proxies[i%len(p.proxies)], record)
		if p.Accepted() > before {
			deadline = time.Now().Add(Timeout)
		}
		if time.Now().After(deadline) {
			p.scenario.errorf("producer %s: %d messages have no outcome: %v", p.name, len(p.unsettled), err)
			return
		}
	}
}

// sendUntilBroken publishes on one connection until it breaks.
func (p *Producer) sendUntilBroken(ctx context.Context, proxy *cluster.Proxy, record *ledger.Publisher) error {
	dialing, cancel := requestContext()
	defer cancel()
	conn, err := goamqp.Dial(dialing, "amqp://"+proxy.Address(), nil)
	if err != nil {
		time.Sleep(10 * time.Millisecond) // the node is down
		return err
	}
	defer conn.Close()
	link, err := plainamqp.NewProducer(dialing, conn, p.address, p.name, p.window)
	if err != nil {
		return err
	}
	var mu sync.Mutex
	var left []produced
	send := func(m produced) error {
		sending, cancel := requestContext()
		defer cancel()
		err := link.Publish(sending, m.message, func(o plainamqp.Outcome, err error) {
			if o == plainamqp.Unknown {
				mu.Lock()
				left = append(left, m)
				mu.Unlock()
				return
			}
			p.settle(record, m.n, o, err)
		})
		if err != nil {
			mu.Lock()
			defer mu.Unlock()
			left = append(left, m)
		}
		return err
	}
	resend := p.unsettled
	p.unsettled = nil
	breakAt := p.rng.IntN(2 * p.window)
	sent := 0
	for err = nil; err == nil; sent++ {
		if sent == breakAt && ctx.Err() == nil {
			go proxy.Break()
		}
		if len(resend) > 0 {
			err = send(resend[0])
			resend = resend[1:]
			p.mu.Lock()
			p.resent++
			p.mu.Unlock()
			continue
		}
		if ctx.Err() != nil {
			break
		}
		err = send(p.next(record))
	}
	closing, cancel := requestContext()
	defer cancel()
	link.Close(closing) // waits for all outcomes
	slices.SortFunc(left, func(a, b produced) int { return a.n - b.n })
	p.unsettled = append(left, resend...)
	return err
}

func (p *Producer) next(record *ledger.Publisher) produced {
	n, id := record.Send()
	p.mu.Lock()
	p.sent++
	p.mu.Unlock()
	m := message(id, 100, true)
	m.Properties.MessageID = uint64(n)
	return produced{n, m}
}
