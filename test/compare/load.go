package main

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"os"
	"slices"
	"sync/atomic"
	"time"
)

const (
	topic    = "bench.events" // in NATS and RabbitMQ
	prefetch = 5000           // unacknowledged deliveries per subscriber
	maxLead  = 10_000         // messages by which the publisher may be ahead of the slowest subscriber
	timeout  = time.Minute    // the longest wait without progress
	noLimit  = math.MaxInt
)

// cluster is three nodes of one system, and its client. It has one topic, and its clients connect to a node that does
// not lead that topic.
type cluster interface {
	base() *servers
	stop()
	// createTopic creates the topic with durable subscriptions, which are numbered from 0.
	createTopic(subscriptions int) error
	// publisher connects a publisher. It calls confirm with the outcome of each message, one call at a time.
	publisher(ctx context.Context, confirm func(error)) (sendFunc, error)
	// subscribe connects a subscriber, which passes each message to r and acknowledges it separately.
	subscribe(subscription int, r *reader) error
	// verify returns an error unless the servers' own counts for a subscription match the clients'.
	verify(subscription, published, acknowledged int) error
}

// flusher is a cluster whose publisher may have to ask for the confirmation of its last messages.
type flusher interface {
	flush(ctx context.Context) error
}

// sendFunc sends a message without waiting for its outcome. The body is never modified.
type sendFunc func(body []byte) error

// connectFunc connects a publisher, as cluster.publisher does.
type connectFunc func(ctx context.Context, confirm func(error)) (sendFunc, error)

// publishFunc sends a message and waits until it is accepted.
type publishFunc func(body []byte) error

// waitingPublisher connects a publisher that has one message in flight.
func waitingPublisher(ctx context.Context, connect connectFunc) (publishFunc, error) {
	outcomes := make(chan error, 1)
	send, err := connect(ctx, func(err error) {
		select {
		case outcomes <- err:
		default:
			// The loss of the connection can follow an outcome that was not read yet. The next send then fails.
		}
	})
	if err != nil {
		return nil, err
	}
	return func(body []byte) error {
		if err := send(body); err != nil {
			return err
		}
		select {
		case err := <-outcomes:
			return err
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(timeout):
			return fmt.Errorf("a message was not confirmed within %v", timeout)
		}
	}, nil
}

// reader counts one subscriber's messages and checks their content and order.
type reader struct {
	bodies [][]byte
	count  atomic.Int64
	probed atomic.Bool // a probeBody has arrived
	fail   func(error)
}

// receive takes a message that ends with its body.
func (r *reader) receive(message []byte) {
	n := r.count.Load()
	if !bytes.HasSuffix(message, r.bodies[n%int64(len(r.bodies))]) {
		if bytes.HasSuffix(message, probeBody) {
			r.probed.Store(true)
			return
		}
		r.fail(fmt.Errorf("delivery %d is a duplicate, out of order or damaged", n))
	}
	r.count.Add(1)
}

// load drives one cluster. Every system runs the same loops; only the methods of cluster differ.
type load struct {
	cluster
	ctx      context.Context // canceled by the first failure
	fail     context.CancelCauseFunc
	bodies   [][]byte      // published in a cycle
	window   int           // unconfirmed messages
	interval time.Duration // between two messages; 0 for full speed
	profile  func() (wait func())

	published int
	readers   []*reader // the publisher stays within maxLead of these
	latencies []time.Duration
}

func (l *load) newReader() *reader {
	r := &reader{bodies: l.bodies, fail: l.fail}
	l.readers = append(l.readers, r)
	return r
}

// publish publishes until it has sent limit messages or the time has passed, and waits until all are confirmed. It
// returns their number.
func (l *load) publish(limit int, length time.Duration) (int, error) {
	return l.publishWith(l.publisher, limit, length)
}

// publishWith is like publish, with the publisher that connect returns.
func (l *load) publishWith(connect connectFunc, limit int, length time.Duration) (int, error) {
	var confirmed atomic.Int64
	slots := make(chan struct{}, l.window)
	sentAt := make([]atomic.Int64, l.window) // a ring; confirmations arrive in order, unless the publisher has several links
	start := time.Now()
	l.latencies = nil
	send, err := connect(l.ctx, func(err error) {
		if err != nil {
			l.fail(fmt.Errorf("publish: %w", err))
			return
		}
		if length != noLimit { // filling a backlog would collect too many
			sent := sentAt[confirmed.Load()%int64(l.window)].Load()
			l.latencies = append(l.latencies, time.Since(start)-time.Duration(sent))
		}
		confirmed.Add(1)
		<-slots
	})
	n, connected := 0, time.Now()
	for ; err == nil && n < limit && time.Since(start) < length; n++ {
		if l.interval > 0 {
			time.Sleep(time.Until(connected.Add(time.Duration(n) * l.interval)))
		}
		if err = put(l.ctx, slots); err == nil {
			sentAt[n%l.window].Store(int64(time.Since(start)))
			err = l.sendNext(send)
		}
	}
	if err != nil {
		return n, err
	}
	if f, ok := l.cluster.(flusher); ok {
		if err := f.flush(l.ctx); err != nil {
			return n, err
		}
	}
	return n, l.waitFor("confirmed", &confirmed, n)
}

// put waits for a free slot.
func put(ctx context.Context, slots chan<- struct{}) error {
	select {
	case slots <- struct{}{}:
		return nil
	default:
	}
	select {
	case slots <- struct{}{}:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(timeout):
		return fmt.Errorf("no message was confirmed for %v", timeout)
	}
}

func (l *load) nextBody() []byte { return l.bodies[l.published%len(l.bodies)] }

// sendNext sends the next body, unless the subscribers have to catch up first.
func (l *load) sendNext(send sendFunc) error {
	if err := send(l.nextBody()); err != nil {
		return err
	}
	if l.published++; l.published%256 == 0 {
		return l.waitReceived(l.published - maxLead)
	}
	return nil
}

// waitReceived waits until every reader has received n messages.
func (l *load) waitReceived(n int) error {
	for _, r := range l.readers {
		if err := l.waitFor("received", &r.count, n); err != nil {
			return err
		}
	}
	return nil
}

func (l *load) waitFor(verb string, count *atomic.Int64, n int) error {
	last, since := count.Load(), time.Now()
	for last < int64(n) && l.ctx.Err() == nil {
		time.Sleep(time.Millisecond)
		if now := count.Load(); now != last {
			last, since = now, time.Now()
		} else if time.Since(since) > timeout {
			return fmt.Errorf("only %d of %d messages were %s, and none for %v", last, n, verb, timeout)
		}
	}
	return context.Cause(l.ctx)
}

// verifyAll checks that the first subscriptions have stored every published message and recorded the acknowledgements.
func (l *load) verifyAll(subscriptions, acknowledged int) error {
	for i := range subscriptions {
		if err := l.base().await(timeout, func() error { return l.verify(i, l.published, acknowledged) }); err != nil {
			return fmt.Errorf("subscription %d: %w", i, err)
		}
	}
	return nil
}

// sample is one measurement, or the medians of several. CPU time and bytes are sums over the nodes, and include the
// background work that follows the load.
type sample struct {
	Rate      float64 `json:"messagesPerSecond"`
	P50       float64 `json:"p50Milliseconds"` // from publish to confirmation
	P99       float64 `json:"p99Milliseconds"`
	P999      float64 `json:"p999Milliseconds"`
	ServerCPU float64 `json:"serverCPUPercent"` // of one core, during the load
	ClientCPU float64 `json:"clientCPUPercent"`
	Cost      float64 `json:"serverCPUMicrosecondsPerMessage"`
	RSS       float64 `json:"peakRSSMiB"` // of the largest node
	Written   float64 `json:"bytesWrittenPerPayloadByte"`
	Read      float64 `json:"bytesReadPerPayloadByte"`

	// A failover row sets these fields, and no others.
	Failover      float64 `json:"failoverSeconds,omitempty"`
	WorstFailover float64 `json:"worstFailoverSeconds,omitempty"`
}

// summary describes the sample in a line of progress.
func (s sample) summary() string {
	if s.Failover > 0 {
		return number(s.Failover) + " s"
	}
	return fmt.Sprintf("%s messages/s, %s%% CPU", number(s.Rate), number(s.ServerCPU))
}

// measure measures work, which returns the number of messages that it has handled.
func (l *load) measure(work func() (int, error)) (s sample, err error) {
	nodes := l.base()
	before, err := nodes.settle()
	if err != nil {
		return s, err
	}
	if l.profile != nil {
		defer l.profile()()
	}
	done, peak := make(chan struct{}), make(chan int64)
	go func() {
		for rss := nodes.rss(); ; rss = max(rss, nodes.rss()) {
			select {
			case <-done:
				peak <- max(rss, nodes.rss())
				return
			case <-time.After(200 * time.Millisecond):
			}
		}
	}()
	l.latencies = nil
	start, client := time.Now(), cpuTime(os.Getpid())
	n, err := work()
	elapsed, client := time.Since(start).Seconds(), cpuTime(os.Getpid())-client
	close(done)
	s.RSS = float64(<-peak) / (1 << 20)
	if err != nil {
		return s, err
	}
	during, err := nodes.usage()
	if err != nil {
		return s, err
	}
	s.ServerCPU, s.ClientCPU = 100*(during.cpu-before.cpu).Seconds()/elapsed, 100*client.Seconds()/elapsed
	if n == 0 {
		return s, nil
	}
	after, err := nodes.settle()
	size := float64(n) * float64(len(l.bodies[0]))
	s.Rate, s.Cost = float64(n)/elapsed, 1e6*(after.cpu-before.cpu).Seconds()/float64(n)
	s.Written, s.Read = max(0, float64(after.written-before.written)/size), float64(after.read-before.read)/size
	if all := l.latencies; len(all) > 0 {
		slices.Sort(all)
		at := func(permille int) float64 { return 1e3 * all[(len(all)*permille+999)/1000-1].Seconds() }
		s.P50, s.P99, s.P999 = at(500), at(990), at(999)
	}
	return s, err
}

// medians returns the median of each field, except that WorstFailover is the maximum.
func medians(samples []sample) (m sample) {
	fields := func(s *sample) []*float64 {
		return []*float64{
			&s.Rate, &s.P50, &s.P99, &s.P999, &s.ServerCPU, &s.ClientCPU, &s.Cost, &s.RSS, &s.Written, &s.Read, &s.Failover,
		}
	}
	for i, field := range fields(&m) {
		var values []float64
		for _, s := range samples {
			values = append(values, *fields(&s)[i])
		}
		slices.Sort(values)
		*field = (values[(len(values)-1)/2] + values[len(values)/2]) / 2
	}
	for _, s := range samples {
		m.WorstFailover = max(m.WorstFailover, s.WorstFailover)
	}
	return m
}
