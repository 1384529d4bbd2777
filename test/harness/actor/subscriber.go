package actor

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/waypoint/client"
)

// Subscription configures a durable subscriber.
type Subscription struct {
	Name    string // default: the actor's name, made unique by Scenario.Name
	Address string
	Limits  map[string]any // link properties
	Credit  int32          // default 200
	Hold    int            // deliveries left unsettled until Release
	// Stuck selects deliveries that stay unsettled until Release or the end of the link. n counts from 0 over all
	// links.
	Stuck  func(n int) bool
	Second bool // use receiver settle mode second, and record committed acknowledgements
	User   User
	// MayDrop allows messages to be missing if a gap reports them.
	MayDrop bool
	// MayBreak lists the nodes to try in turn when the link is lost. It allows redeliveries.
	MayBreak []*cluster.Node
	// Queue makes the subscriber a consumer of the queue at Address. The order of its deliveries is not checked.
	Queue bool
	// Record, if not nil, is an existing record that the subscriber continues.
	Record *ledger.Subscriber
}

// Subscriber is a durable subscription with at most one link.
type Subscriber struct {
	Record *ledger.Subscriber

	scenario *Scenario
	actor    string
	config   Subscription

	mu    sync.Mutex
	link  *link
	links int
	hold  int
	stuck func(n int) bool
	gaps  []client.Gap   // from delivery annotations
	state map[string]any // the latest flow properties
	left  bool           // Leave or Unsubscribe was called
}

// Subscribe attaches to a durable subscription, which must be new or empty. It must get every message that is sent from
// now on.
func (s *Scenario) Subscribe(name string, n *cluster.Node, sub Subscription) *Subscriber {
	s.T.Helper()
	if sub.Queue {
		sub.Name = sub.Address
	} else if sub.Name == "" {
		sub.Name = s.Name(name)
	}
	if sub.Credit == 0 {
		sub.Credit = 200
	}
	b := &Subscriber{scenario: s, actor: name, config: sub, hold: sub.Hold, stuck: sub.Stuck}
	if err := b.attach(n); err != nil {
		s.T.Fatalf("subscriber %s at node %s: %v", name, n.Name, err)
	}
	record := sub.Record
	if record == nil {
		record = s.Ledger.Subscriber(s.unique(name), sub.Address)
	}
	b.mu.Lock()
	b.Record = record
	b.mu.Unlock()
	if len(sub.MayBreak) > 0 {
		b.Record.MayRepeat()
	}
	if sub.MayDrop {
		b.Record.MayDrop()
	}
	if sub.Queue {
		b.Record.MayReorder()
	}
	b.link.start()
	s.onStop(func() { b.Leave() })
	return b
}

// Name returns the subscription's name.
func (b *Subscriber) Name() string { return b.config.Name }

func (b *Subscriber) newLink(n *cluster.Node) *link {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.links++
	return &link{subscriber: b, node: n, number: b.links, done: make(chan struct{})}
}

// attach opens a link without starting to read.
func (b *Subscriber) attach(n *cluster.Node) error {
	l := b.newLink(n)
	if err := l.open(); err != nil {
		return err
	}
	b.mu.Lock()
	b.link, b.left = l, false
	b.mu.Unlock()
	return nil
}

// Attach resumes the subscription after Leave, or steals it from the current link.
func (b *Subscriber) Attach(n *cluster.Node) {
	b.scenario.T.Helper()
	b.mu.Lock()
	before := b.link
	b.mu.Unlock()
	if before != nil {
		before.expect(goamqp.ErrCondStolen)
	}
	if err := b.attach(n); err != nil {
		b.scenario.T.Fatalf("subscriber %s at node %s: %v", b.actor, n.Name, err)
	}
	b.current().start()
}

// Leave ends the link without deleting the subscription.
func (b *Subscriber) Leave() {
	b.mu.Lock()
	l := b.link
	b.link, b.left = nil, true
	b.mu.Unlock()
	if l != nil {
		l.leave()
	}
}

// Unsubscribe ends the link and deletes the subscription.
func (b *Subscriber) Unsubscribe() {
	b.scenario.T.Helper()
	b.mu.Lock()
	l := b.link
	b.link, b.left = nil, true
	b.mu.Unlock()
	if err := l.unsubscribe(); err != nil {
		b.scenario.T.Errorf("unsubscribe %s: %v", b.actor, err)
	}
}

// Release accepts all unsettled deliveries, and turns off Hold and Stuck.
func (b *Subscriber) Release() {
	b.mu.Lock()
	b.hold, b.stuck = 0, nil
	b.mu.Unlock()
	if l := b.current(); l != nil {
		l.mu.Lock()
		l.unsettled, l.stuck = append(l.stuck, l.unsettled...), nil
		l.mu.Unlock()
		l.settle()
	}
}

// MayLoseToPartition declares that p's router was partitioned when the subscription was created. Until EndPartition,
// its messages may be missing if that is reported.
func (b *Subscriber) MayLoseToPartition(p *Publisher) { b.Record.MayLoseToPartition(p.name) }
func (b *Subscriber) EndPartition()                   { b.scenario.Ledger.EndPartition(b.Record) }

// Got returns the number of distinct messages received from p.
func (b *Subscriber) Got(p *Publisher) int { return b.scenario.Ledger.Got(b.Record, p.name) }

// Until waits until there have been n deliveries, over all links.
func (b *Subscriber) Until(n int) {
	b.scenario.T.Helper()
	b.scenario.Eventually(func() bool { return b.Record.Len() >= n }, func() string {
		return fmt.Sprintf("subscriber %s got only %d of %d deliveries", b.actor, b.Record.Len(), n)
	})
}

// More waits for n more deliveries.
func (b *Subscriber) More(n int) {
	b.scenario.T.Helper()
	b.Until(b.Record.Len() + n)
}

// CatchUp waits until every publish has an outcome, every accepted message is delivered or reported as lost, and the
// backlog is empty. The publishers must have stopped.
func (b *Subscriber) CatchUp() {
	b.scenario.T.Helper()
	b.Release()
	var missing, pending int
	cluster.Eventually(b.scenario.T, 2*Timeout, func() bool {
		missing, pending = b.scenario.Ledger.Outstanding(b.Record)
		if pending > 0 || missing > b.Record.ReportedLoss() {
			time.Sleep(20 * time.Millisecond) // counting is expensive
			return false
		}
		return true
	}, func() string {
		return fmt.Sprintf("subscriber %s still lacks %d accepted messages (%d reported lost, %d without an outcome), and has received %d", b.actor, missing, b.Record.ReportedLoss(), pending, b.Record.Len())
	})
	b.WaitEmpty()
}

// WaitEmpty waits until the subscription's backlog is empty.
func (b *Subscriber) WaitEmpty() {
	b.scenario.T.Helper()
	n := b.scenario.running()
	var state string
	b.scenario.Eventually(func() bool {
		s, err := b.scenario.Show(n, b.config.Name)
		state = fmt.Sprintf("subscriber %s: %d messages left, %d in flight; %s", b.actor, s.Messages, s.InFlight, errorText(err, s))
		return err == nil && s.Error == "" && s.Messages == 0
	}, func() string { return state })
}

// End waits for all messages published so far, and then deletes the subscription.
func (b *Subscriber) End() {
	b.scenario.T.Helper()
	b.scenario.Ledger.End(b.Record)
	b.Release()
	var missing, pending int
	b.scenario.Eventually(func() bool {
		missing, pending = b.scenario.Ledger.Outstanding(b.Record)
		return pending == 0 && missing <= b.Record.ReportedLoss()
	}, func() string {
		return fmt.Sprintf("subscriber %s lacks %d accepted messages from before its end (%d reported lost, %d without an outcome)", b.actor, missing, b.Record.ReportedLoss(), pending)
	})
	b.Unsubscribe()
}

// Properties returns the properties of the last attach response.
func (b *Subscriber) Properties() map[string]any { return b.current().receiver.Properties() }

// State returns the latest flow properties, or nil.
func (b *Subscriber) State() map[string]any {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.state
}

// Gaps returns the gaps that deliveries have reported, in order.
func (b *Subscriber) Gaps() []client.Gap {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.gaps)
}

func (b *Subscriber) current() *link {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.link
}

// lost handles the unexpected end of a link.
func (b *Subscriber) lost(l *link, err error) {
	b.mu.Lock()
	ours, mayBreak := b.link == l && !b.left, len(b.config.MayBreak) > 0
	b.mu.Unlock()
	if !ours {
		return
	}
	if !mayBreak {
		b.scenario.errorf("subscriber %s at node %s: the link ended: %v", b.actor, l.node.Name, err)
		return
	}
	go b.reattach(l)
}

// reattach tries the nodes in MayBreak until one accepts a link in place of the lost one, or the subscriber leaves.
func (b *Subscriber) reattach(lost *link) {
	for i := 0; ; i++ {
		b.mu.Lock()
		current, nodes := b.link, b.config.MayBreak
		b.mu.Unlock()
		if current != lost {
			return
		}
		if l := b.newLink(nodes[i%len(nodes)]); l.open() == nil {
			b.recordLoss(l.receiver.Properties())
			b.mu.Lock()
			ours := b.link == lost
			if ours {
				b.link = l
				l.startReading()
			}
			b.mu.Unlock()
			if !ours {
				l.leave()
			}
			return
		}
		time.Sleep(50 * time.Millisecond)
	}
}

var errLeft = errors.New("left")

// link is one link of a subscriber, with its own connection.
type link struct {
	subscriber *Subscriber
	node       *cluster.Node
	number     int
	conn       *goamqp.Conn
	session    *goamqp.Session
	receiver   *goamqp.Receiver
	cancel     context.CancelCauseFunc
	done       chan struct{} // closed when the reader has stopped
	started    bool

	mu        sync.Mutex
	unsettled []*goamqp.Message
	stuck     []*goamqp.Message
	expected  goamqp.ErrCond // the detach condition that the test expects
	ended     error
	settling  sync.Mutex
	second    sync.WaitGroup
}

func (l *link) open(options ...func(*goamqp.ReceiverOptions)) (err error) {
	s := &l.subscriber.config
	if l.conn, err = Dial(l.node, "", s.User); err != nil {
		return err
	}
	ctx, cancel := requestContext()
	defer cancel()
	if l.session, err = l.conn.NewSession(ctx, nil); err != nil {
		l.conn.Close()
		return err
	}
	o := &goamqp.ReceiverOptions{Name: s.Name, Credit: s.Credit, SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever,
		Properties: map[string]any{plainamqp.PropSubscription: s.Name, plainamqp.PropOnClose: "remove"}, OnLinkStateProperties: l.onFlow}
	if s.Queue {
		o = &goamqp.ReceiverOptions{Credit: s.Credit}
	}
	maps.Copy(o.Properties, s.Limits)
	if s.Second {
		o.SettlementMode = goamqp.ReceiverSettleModeSecond.Ptr()
	}
	for _, option := range options {
		option(o)
	}
	if l.receiver, err = l.session.NewReceiver(ctx, s.Address, o); err != nil {
		l.conn.Close()
	}
	return err
}

func (l *link) onFlow(properties map[string]any) {
	b := l.subscriber
	b.mu.Lock()
	b.state = properties
	b.mu.Unlock()
	b.recordLoss(properties)
}

// recordLoss records the gap totals in flow or attach properties.
func (b *Subscriber) recordLoss(properties map[string]any) {
	b.mu.Lock()
	record := b.Record
	b.mu.Unlock()
	total, ok := properties[plainamqp.PropGapTotal].(uint64)
	partitionLoss, _ := properties[plainamqp.PropGapPartitioned].(uint64)
	if ok && record != nil {
		record.SetGapTotal(int(total - partitionLoss))
		record.SetPartitionLoss(int(partitionLoss))
	}
}

// expect declares that the server will detach the link with condition c.
func (l *link) expect(c goamqp.ErrCond) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.expected = c
}

func (l *link) start() {
	l.subscriber.recordLoss(l.receiver.Properties())
	l.startReading()
}

func (l *link) startReading() {
	var ctx context.Context
	ctx, l.cancel = context.WithCancelCause(context.Background())
	l.started = true
	go l.read(ctx)
}

func (l *link) read(ctx context.Context) {
	defer close(l.done)
	defer func() {
		if context.Cause(ctx) != errLeft {
			l.conn.Close()
		}
	}()
	for {
		m, err := l.receiver.Receive(ctx, nil)
		if err != nil {
			l.mu.Lock()
			l.ended = err
			expected := l.expected
			l.mu.Unlock()
			var linkErr *goamqp.LinkError
			switch {
			case context.Cause(ctx) == errLeft:
			case expected != "" && errors.As(err, &linkErr) && linkErr.RemoteErr != nil && linkErr.RemoteErr.Condition == expected:
			case expected != "":
				l.subscriber.scenario.errorf("subscriber %s at node %s: want a detach with %s, got %v", l.subscriber.actor, l.node.Name, expected, err)
			default:
				l.subscriber.lost(l, err)
			}
			return
		}
		l.onMessage(m)
	}
}

func (l *link) onMessage(m *goamqp.Message) {
	b := l.subscriber
	id, err := idOf(m)
	if err != nil {
		b.scenario.errorf("subscriber %s at node %s: %v", b.actor, l.node.Name, err)
	}
	d := ledger.Delivery{ID: id, Link: l.number}
	if m.Header != nil {
		d.Count, d.Redelivered = m.Header.DeliveryCount, !m.Header.FirstAcquirer
	}
	if g := client.GapOf(m); g != nil {
		b.mu.Lock()
		b.gaps = append(b.gaps, *g)
		b.mu.Unlock()
	}
	n := b.Record.Len()
	b.Record.Received(d)
	l.mu.Lock()
	if b.isStuck(n) {
		l.stuck = append(l.stuck, m)
	} else {
		l.unsettled = append(l.unsettled, m)
	}
	l.mu.Unlock()
	l.settle()
}

func (b *Subscriber) isStuck(n int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.stuck != nil && b.stuck(n)
}

// settle accepts the oldest deliveries until only Hold of them are unsettled.
func (l *link) settle() {
	l.settling.Lock()
	defer l.settling.Unlock()
	for {
		l.subscriber.mu.Lock()
		hold := l.subscriber.hold
		l.subscriber.mu.Unlock()
		l.mu.Lock()
		if len(l.unsettled) <= hold {
			l.mu.Unlock()
			return
		}
		m := l.unsettled[0]
		l.unsettled = l.unsettled[1:]
		l.mu.Unlock()
		if l.subscriber.config.Second {
			l.second.Add(1)
			go l.acceptSecond(m)
			continue
		}
		if err := l.receiver.AcceptMessage(context.Background(), m); err != nil {
			return // the reader reports the error
		}
	}
}

// acceptSecond accepts a message and waits for the server to settle it.
func (l *link) acceptSecond(m *goamqp.Message) {
	defer l.second.Done()
	if err := l.receiver.AcceptMessage(context.Background(), m); err == nil {
		l.subscriber.Record.AckCommitted(m.Properties.MessageID.(string))
	}
}

// leave ends the session instead of the link, because the link asks for its subscription to be removed when it closes.
func (l *link) leave() {
	l.stopReading()
	ctx, cancel := requestContext()
	defer cancel()
	l.session.Close(ctx)
	l.conn.Close()
	l.second.Wait()
}

func (l *link) unsubscribe() error {
	l.stopReading()
	ctx, cancel := requestContext()
	defer cancel()
	err := l.receiver.Close(ctx)
	l.conn.Close()
	l.second.Wait()
	return err
}

func (l *link) stopReading() {
	if l.started {
		l.cancel(errLeft)
		<-l.done
	}
}
