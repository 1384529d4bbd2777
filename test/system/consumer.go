package system

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

const (
	maxPrefetch = 20
	// maxHandling is the time of the slowest job.
	maxHandling = 3 * time.Second
)

var errCrash = errors.New("the handler has crashed")

// consumer handles the messages of one backlog. It moves between nodes, and is sometimes away so that limits are reached.
type consumer struct {
	actor
	backlog           *backlog
	hasAttached       bool
	wantsConfirmation bool // its present link has the receiver settle mode second
}

// job is a message in a consumer's prefetch buffer.
type job struct {
	*endpointtest.Message
	link     *endpoint.Receiver
	delivery *delivery
}

func (k *consumer) work(ctx context.Context) {
	if k.backlog.creation == lateByConsumer {
		sleep(k.calm, k.between(time.Second, 20*time.Second))
	}
	k.repeat(ctx, func() {
		node := k.anyNode()
		if k.backlog.isTransacted {
			node = k.interiorNode()
		}
		c, err := k.connect(ctx, k.backlog.owner, node, nil)
		if err != nil {
			return
		}
		k.useConnection(ctx, c)
		c.Abort()
		switch {
		case k.backlog.isOftenAway:
			sleep(k.calm, k.between(10*time.Second, 14*time.Second))
		case k.chance(25):
			sleep(k.calm, k.between(time.Second, 8*time.Second))
		}
	})
}

// useConnection attaches one link after another, until it is time to reconnect or something fails.
func (k *consumer) useConnection(ctx context.Context, c *client) {
	for {
		end := linkEnd{flow: k.backlog.flow, backlog: k.backlog, link: period{began: k.history.now()}}
		// The node may end a link just before the consumer leaves it. That end must not be attributed to the next link.
		if err := k.useLink(ctx, c); err != nil || c.lost.Load() != nil {
			c.noteLinkEnd(end)
			return
		}
		if k.backlog.isOftenAway || k.chance(40) || !sleep(ctx, k.between(0, 2*time.Second)) {
			c.Close()
			return
		}
	}
}

func (k *consumer) useLink(ctx context.Context, c *client) error {
	handle := k.handle
	if k.backlog.isTransacted {
		results, err := k.attachForTransactions(ctx, c)
		if err != nil {
			return err
		}
		defer results.Link.Detach(true, nil)
		handle = func(ctx context.Context, first job, more <-chan job) error {
			return k.handleInTransaction(ctx, c, results, first, more)
		}
	}
	link := k.history.openLink(&consumerLink{backlog: k.backlog, node: c.node, credit: 1 + k.IntN(maxPrefetch)})
	defer k.history.stamp(&link.ended)
	k.wantsConfirmation = !k.backlog.isTransacted && k.plan.maybe(k.random, confirmations, 50)
	in, err := k.attach(ctx, c, link)
	if err != nil {
		return err
	}
	jobs, stop := c.prefetch(ctx, in, link)
	defer stop()
	leave := time.After(k.between(time.Second, 15*time.Second))
	for {
		select {
		case j, isOpen := <-jobs:
			if !isOpen {
				return errors.Join(in.Err(), ctx.Err())
			}
			if err := handle(ctx, j, jobs); err != nil {
				return errors.Join(err, in.Err())
			}
			in.Link.Grant(1, nil)
		case <-leave:
			if k.calm.Err() != nil {
				continue // it stays, to show that it keeps its subscription
			}
			in.Link.Detach(k.chance(50), nil)
			return awaitDetach(ctx, in, c.Timeout)
		}
	}
}

func awaitDetach(ctx context.Context, in *endpointtest.Receiver, patience time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	_, err := in.Detached(ctx)
	return err
}

func (k *consumer) attach(ctx context.Context, c *client, link *consumerLink) (*endpointtest.Receiver, error) {
	b := k.backlog
	attach := endpointtest.Queue(b.name)
	if b.isQueue && k.plan.maybe(k.random, standardSources, 50) {
		// With a subscription of its own, such a worker would leave the queue's jobs undone, or do them a second time.
		attach.Source.Capabilities = nil
		attach.Source.Durable = amqp.DurabilityUnsettledState
		attach.Source.ExpiryPolicy = oneOf(k.random, amqp.ExpireNever, amqp.ExpireSessionEnd)
	}
	if !b.hasQueueName() {
		attach = amqp.Attach{Source: &amqp.Source{}}
		attach.Properties = map[amqp.Symbol]any{"posthouse:subscription": b.name, "posthouse:shared": b.isShared}
		// An attach with an address creates a subscription that does not exist.
		if b.creation == lateByConsumer || (!b.mayBeAbsent() && k.chance(50)) {
			attach.Source.Address = b.first.address()
			attach = selecting(attach, b.first)
		}
	}
	attach.Target = &amqp.Target{}
	attach.SndSettleMode = amqp.SenderUnsettled
	if k.plan.uses(oversized) && !k.plan.uses(largeMessages) && !b.holdsDeadLetters() {
		// The largest messages then fit into the link, but usually not together with a gap report.
		attach.MaxMessageSize = oversizedBody + deliveryOverhead
	}
	if k.wantsConfirmation {
		attach.RcvSettleMode = amqp.ReceiverSecond
	}
	var creation *change
	if b.creation == lateByConsumer && !k.hasAttached {
		creation = k.history.begin(&change{kind: create, backlog: b, definition: b.first})
	}
	in, err := c.StartReceiver(attach, endpointtest.ReceiverOptions{Credit: uint32(link.credit)})
	if err == nil {
		_, err = in.Attached(ctx)
	}
	if err == nil && creation != nil {
		k.hasAttached = true
		k.history.record(func() { creation.ended = k.history.now() })
	}
	return in, err
}

func selecting(attach amqp.Attach, d definition) amqp.Attach {
	if d.color == "" {
		return attach
	}
	return endpointtest.WithSelector(attach, d.selector())
}

// prefetch records a link's messages as they arrive, and passes them on. It closes jobs when the link has ended or ctx is
// done. stop records those that have arrived, and no more.
func (c *client) prefetch(ctx context.Context, in *endpointtest.Receiver, link *consumerLink) (jobs <-chan job, stop func()) {
	c.history.stamp(&link.ready)
	buffer := make(chan job, maxPrefetch)
	ctx, cancel := context.WithCancel(ctx)
	var receiving sync.WaitGroup
	receiving.Go(func() {
		defer close(buffer)
		for {
			got, err := in.Receive(ctx)
			if errors.Is(err, endpointtest.ErrTimeout) {
				continue
			} else if err != nil {
				return
			}
			d := &delivery{backlog: link.backlog, asked: link.asked, user: c.user, node: c.node, link: link.number}
			c.history.arrived(d, got.Message)
			select {
			case buffer <- job{got, in.Link, d}:
			default:
				c.history.problem("link %d at %s has more messages than credit", link.number, c.node)
			}
		}
	})
	return buffer, func() {
		cancel()
		receiving.Wait()
	}
}

// process plays the application's part, and returns the outcome that it chooses.
func (k *consumer) process(j job) (outcome, error) {
	// Each failure of a dead letter or a result would need a check of its own.
	isPlain := k.backlog.holdsDeadLetters() || k.backlog.flow == k.plan.results
	if isPlain || k.lenient.Err() != nil {
		return accepted, nil
	}
	if k.leisurely.Err() == nil && k.plan.maybe(k.random, slowHandlers, 2) {
		time.Sleep(k.between(100*time.Millisecond, maxHandling))
	}
	switch {
	case k.calm.Err() == nil && k.plan.maybe(k.random, crashingHandlers, 2):
		return unknown, errCrash
	case j.delivery.message.isPoison && k.backlog.limits.MaxDeliveries > 0:
		return failed, nil
	case k.plan.maybe(k.random, failingHandlers, 10):
		return oneOf(k.random, failed, failed, released, rejected), nil
	}
	return accepted, nil
}

var deliveryStates = map[outcome]amqp.DeliveryState{
	accepted: amqp.Accepted{},
	rejected: amqp.Rejected{Error: amqp.Errorf(amqp.ErrCondInternalError, "the handler refuses this job")},
	released: amqp.Released{},
	failed:   amqp.Modified{DeliveryFailed: true},
}

func (k *consumer) handle(ctx context.Context, j job, _ <-chan job) error {
	result, err := k.process(j)
	if err != nil {
		return err
	}
	k.history.settle(j.delivery, result, nil)
	if !k.wantsConfirmation {
		j.Settle(deliveryStates[result])
		return nil
	}
	k.history.record(func() { j.delivery.wantsConfirmation = true })
	isConfirmed, err := j.Confirm(ctx, deliveryStates[result])
	if isConfirmed && (result == accepted || result == rejected) {
		k.history.stamp(&j.delivery.confirmed)
	}
	return err
}

// settle records the outcome that a consumer is about to send.
func (h *history) settle(d *delivery, result outcome, txn *transaction) {
	h.record(func() { d.outcome, d.settled, d.txn = result, h.now(), txn })
}

// attachForTransactions returns the link for results.
func (k *consumer) attachForTransactions(ctx context.Context, c *client) (*endpointtest.Sender, error) {
	if c.Coordinator == nil {
		if err := c.AttachCoordinator(ctx); err != nil {
			return nil, err
		}
	}
	return c.Sender(ctx, k.plan.results.addresses()[0])
}

// handleInTransaction acknowledges one or two jobs, and sends a result for each. A job that fails rolls both back.
func (k *consumer) handleInTransaction(ctx context.Context, c *client, results *endpointtest.Sender, first job, more <-chan job) error {
	jobs := []job{first}
	if len(more) > 0 && k.chance(50) {
		jobs = append(jobs, <-more)
		defer first.link.Grant(1, nil)
	}
	open, err := c.Declare(ctx)
	if err != nil {
		return err
	}
	txn := &transaction{outcome: rejected}
	succeeds := true
	for _, j := range jobs {
		result, err := k.process(j)
		if err != nil {
			return err
		}
		succeeds = succeeds && result == accepted
		k.history.settle(j.delivery, accepted, txn)
		open.Accept(j.Message)
		m := plainMessage(k.plan.results, k.plan.results.addresses()[0])
		m.txn, m.resultOf = txn, j.delivery
		// A transaction that has timed out rejects messages.
		succeeds = c.post(ctx, open, results, m) == nil && succeeds
	}
	if k.leisurely.Err() == nil && k.chance(20) {
		time.Sleep(k.between(0, 300*time.Millisecond)) // as for a database's commit
	}
	if !succeeds {
		return open.Rollback(ctx)
	}
	return c.commit(ctx, open, txn)
}

// subscribeDirectly reads a flow's topics without a durable subscription.
func (a actor) subscribeDirectly(ctx context.Context, f *flow) {
	user := pick(a.random, a.plan.owners())
	a.repeat(ctx, func() {
		c, err := a.connect(ctx, user, a.anyNode(), nil)
		if err != nil {
			return
		}
		defer c.Abort()
		end := linkEnd{flow: f, link: period{began: a.history.now()}}
		d := a.plan.newDefinition(a.random, f)
		d.addresses = d.addresses[:1]
		attach := amqp.Attach{Source: &amqp.Source{Address: d.address()}, Target: &amqp.Target{}, SndSettleMode: amqp.SenderUnsettled}
		link := a.history.openLink(&consumerLink{asked: d, node: c.node, credit: maxPrefetch})
		in, err := c.StartReceiver(selecting(attach, d), endpointtest.ReceiverOptions{Credit: maxPrefetch})
		if err == nil {
			_, err = in.Attached(ctx)
		}
		if err != nil {
			c.noteLinkEnd(end)
			return
		}
		attached, leave := context.WithTimeout(ctx, a.between(time.Second, 20*time.Second))
		defer leave()
		jobs, stop := c.prefetch(attached, in, link)
		for j := range jobs {
			j.Settle(amqp.Accepted{})
			in.Link.Grant(1, nil)
		}
		stop()
		a.history.stamp(&link.ended)
		c.noteLinkEnd(end)
	})
}
