package router

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// ascent is one connection to a node above.
type ascent struct {
	endpoint.BaseHandler
	uplink  *uplink
	number  uint64 // no other has it
	address string
	place   int // among the uplinks
	conn    *endpoint.Conn
	ready   chan struct{}     // closed when it may be taken into use
	over    chan struct{}     // closed when it has ended
	leave   chan struct{}     // closed when the node above has asked for that
	resting atomic.Bool       // nothing more is published by it
	gone    atomic.Bool       // it is closed
	given   atomic.Bool       // it was given up before it was ready, since another one was, or time
	session *endpoint.Session // of all links but those that have one each
	name    string            // of the other node
	around  atomic.Pointer[around]
	cut     atomic.Int64 // since when the node above is cut off from the cluster, in Unix milliseconds; 0: it is not
	twin    string       // what it has said of another edge of this name; owned by the reader goroutine

	asking asking

	mu     sync.Mutex
	tell   *endpoint.Sender // of fromEdge
	bodies bodies
}

// Opened attaches what an edge needs: the last link of these says that it is there.
func (a *ascent) Opened(c *endpoint.Conn, remote *amqp.Open) {
	r := a.uplink.router
	name, err := r.nodes.introduced(remote)
	if err == nil {
		if e := certified(c.NetConn(), name); e != nil {
			err = amqp.Errorf(amqp.ErrCondUnauthorizedAccess, "node %q has shown another one's certificate: %v", name, e)
		}
	}
	if err != nil {
		c.Close(err)
		return
	}
	a.name = name
	a.uplink.mu.Lock()
	a.uplink.gone[a.key()] = map[string]bool{}
	a.uplink.mu.Unlock()
	s, e := c.Begin()
	a.session = s
	for _, link := range []string{linkWaypoint, linkEdge} {
		if e == nil {
			_, e = s.NewSender(amqp.Attach{Name: link, SndSettleMode: amqp.SenderSettled, Source: &amqp.Source{Address: r.cfg.Node}, Target: &amqp.Target{Address: link}}, link)
		}
	}
	if e == nil {
		in := &directIn{router: r}
		in.link, e = s.NewReceiver(amqp.Attach{Name: linkDirect, SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{Address: linkDirect}, Target: &amqp.Target{Address: r.cfg.Node}}, inboundCredit, in)
	}
	for _, link := range []string{linkWaypoint, linkEdge} {
		if e == nil {
			_, e = s.NewReceiver(amqp.Attach{Name: link, SndSettleMode: amqp.SenderSettled, Source: &amqp.Source{Address: link}, Target: &amqp.Target{Address: r.cfg.Node}}, inboundCredit, link)
		}
	}
	if e != nil {
		c.Abort()
	}
}

// Attached takes a link into use, or one of the node above's own for large copies.
func (a *ascent) Attached(l endpoint.Link) {
	if r, ok := l.(*endpoint.Receiver); ok && l.Pending() && l.Remote().Target != nil && l.Remote().Target.Address == linkStream {
		l.SetData(&directIn{router: a.uplink.router, link: r, streams: true})
		r.SetStreamThreshold(MaxCaptured)
		r.Accept(l.AttachResponse(), inboundCredit)
		return
	}
	if x, ok := l.Data().(climber); ok {
		a.asking.answered(x)
		defer a.asking.next()
	}
	switch x := l.Data().(type) {
	case string:
		if s, ok := l.(*endpoint.Sender); ok {
			a.mu.Lock()
			if x == linkEdge {
				a.tell = s
			} else {
				a.bodies.link = s
			}
			a.mu.Unlock()
		}
	case *upward:
		x.attached(l.(*endpoint.Sender))
	case *upLarge:
		x.credit(a, l.(*endpoint.Sender))
	case *upSubscription:
		x.accepted(l.(*endpoint.Receiver))
	}
}

// Delivered takes in what the node above tells, copies for clients, and what is kept for them.
func (a *ascent) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	b := r.Conn().Batch()
	switch x := r.Data().(type) {
	case *directIn:
		x.delivered(d, b)
		r.Grant(1, b)
	case string:
		var err error
		if x == linkEdge {
			err = a.hear(d)
		} else {
			err = a.body(d)
		}
		if err != nil {
			a.conn.Close(amqp.Errorf(amqp.ErrCondInvalidField, "%s: %v", x, err))
			return
		}
		r.Grant(1, b)
	case *upSubscription:
		x.deliver(d)
	}
}

// hear takes in what the node above tells. It is ready when it has told its policies.
func (a *ascent) hear(d *endpoint.Delivery) error {
	var msg toEdge
	if err := decode(d.Message.Bytes(), &msg); err != nil {
		return err
	}
	u := a.uplink
	if msg.Leave {
		select {
		case <-a.leave:
		default:
			close(a.leave)
		}
	}
	if msg.Twin != "" && msg.Twin != a.twin {
		u.router.cfg.Logger.Error("another edge has this one's name: "+remedy, "edge", u.router.cfg.Node, "other-below", msg.Twin)
	}
	a.twin = msg.Twin
	if msg.Around != nil {
		a.around.Store(msg.Around)
	}
	a.severed(msg.Cut)
	if msg.Policies != nil {
		if err := u.police(msg.Policies, msg.Cut == 0); err != nil {
			return err
		}
		select {
		case <-a.ready:
		default:
			close(a.ready)
		}
	}
	if msg.Around != nil {
		u.router.nodes.changed()
	}
	for name, begin := range msg.Linked {
		u.router.temporaries.linkedAt(a.key(), name, begin)
	}
	for address, status := range msg.Queues {
		u.queues.complete(address, status)
		if status.Queue {
			u.onQueue(address)
		}
	}
	first := false
	u.mu.Lock()
	for address, w := range msg.Words {
		if u.addresses[address] != nil { // else nothing is published there any more, and nobody would take it back
			first = u.alone.heed(address, w, a.number) || first
			if w.Captured || msg.Cut == 0 {
				u.state.SetDurable(address, w.Captured)
			}
		}
	}
	u.mu.Unlock()
	if first {
		u.onChange() // what has waited for that
	}
	return nil
}

// severed notes for how long the node above has been cut off from the cluster.
func (a *ascent) severed(cut time.Duration) {
	log := a.uplink.router.cfg.Logger
	switch was := a.cut.Load() > 0; {
	case cut > 0 && !was:
		a.cut.Store(time.Now().Add(-cut).UnixMilli())
		log.Warn("the node above is cut off from the cluster", "node", a.name)
	case cut == 0 && was:
		a.cut.Store(0)
		log.Info("the node above has found the cluster again", "node", a.name)
	}
}

// body hands a body to this node's waypoint.
func (a *ascent) body(d *endpoint.Delivery) error {
	content, from, _, err := readBody(d.Message.Bytes())
	if err == nil {
		a.uplink.router.nodes.deliver(from, content)
	}
	return err
}

func (a *ascent) say(c *fromEdge, b *endpoint.Batch) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.tell == nil {
		return false
	}
	_, err := a.tell.Send(&endpoint.Outgoing{Tail: encode(c), Settled: true}, b)
	return err == nil
}

// Credit sends what has waited for it.
func (a *ascent) Credit(s *endpoint.Sender) {
	switch x := s.Data().(type) {
	case string:
		a.mu.Lock()
		a.bodies.flush(a.uplink.router, s.Conn().Batch())
		a.mu.Unlock()
		a.uplink.flush(s.Conn().Batch())
	case *upward:
		x.credit(s.Conn().Batch())
	case *upLarge:
		x.credit(a, s)
	}
}

// Outcome hands on what became of a publish.
func (a *ascent) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	switch x := s.Data().(type) {
	case *upward:
		x.outcome(o)
	case *upLarge:
		x.outcome(o)
	}
}

// SenderState tells that the outcome of a stored delivery is committed, or that the delivery is taken back.
func (a *ascent) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if !settled {
		return
	}
	switch x := r.Data().(type) {
	case *upSubscription:
		x.settled(ref)
	case *directIn:
		x.senderSettled(ref, state, r.Conn().Batch())
	}
}

// Resumed: a delivery goes on that a client has had before.
func (a *ascent) Resumed(r *endpoint.Receiver, d *endpoint.Delivery) {
	if x, ok := r.Data().(*upSubscription); ok {
		x.resumed(d)
	}
}

// SenderFlow hands on what a durable subscriber is told of its backlog.
func (a *ascent) SenderFlow(r *endpoint.Receiver, properties map[amqp.Symbol]any) {
	if x, ok := r.Data().(*upSubscription); ok {
		x.consumer.State(store.SubscriptionState{Backlog: uint64(r.Available()), Properties: properties})
	}
}

// Drained hands it on.
func (a *ascent) Drained(r *endpoint.Receiver) {
	if x, ok := r.Data().(*upSubscription); ok {
		x.drained()
	}
}

// StreamEnded grants the credit of a large copy.
func (a *ascent) StreamEnded(r *endpoint.Receiver, st *endpoint.Stream, whole bool) {
	if sub, ok := r.Data().(*upSubscription); ok {
		if ref, given := st.Data().(endpoint.DeliveryRef); !whole {
			sub.aborted(ref, given)
		}
	} else if d, ok := st.Data().(*delivery); ok {
		d.streamed(whole, r.Conn().Batch())
	}
}

// Detached tells whoever had the link.
func (a *ascent) Detached(l endpoint.Link, d endpoint.Detached) {
	if x, ok := l.Data().(climber); ok {
		a.asking.answered(x) // before it may ask again
		defer a.asking.next()
	}
	switch x := l.Data().(type) {
	case *upward:
		x.detached(d)
		a.uplink.follow(x)
		if !d.Lost && isGone(d.Err) {
			a.uplink.router.temporaries.goneAt(x.name)
		}
	case *upLarge:
		x.detached(d)
		l.Session().End(nil)
	case *upSubscription:
		x.detached(d)
		l.Session().End(nil)
	default: // one that an edge needs, or one for large copies, of which there may be others
		if in, ok := x.(*directIn); !d.Lost && !(ok && in.streams) {
			a.conn.Close(nil)
		}
	}
}

// Ended gives the connection up with the session that nearly all is in. The next one makes it anew.
func (a *ascent) Ended(s *endpoint.Session, err *amqp.Error) {
	if s == a.session {
		a.uplink.router.cfg.Logger.Debug("the node above has ended the session", "node", a.name, "error", err)
		a.conn.Close(nil)
	}
}

// Closed notes that there is none above now.
func (a *ascent) Closed(_ *endpoint.Conn, err error) {
	u := a.uplink
	a.mu.Lock()
	a.bodies.close()
	a.mu.Unlock()
	a.gone.Store(true)
	u.mu.Lock()
	delete(u.gone, a.key())
	u.mu.Unlock()
	u.router.temporaries.doubt(a.key(), time.Now())
	if u.above.CompareAndSwap(a, nil) {
		u.mu.Lock()
		clear(u.later)
		u.mu.Unlock()
		u.router.nodes.changed()
		u.router.cfg.Logger.Warn("the node above is not connected", "node", a.name, "error", err)
		u.alone.begin(time.Now())
		u.onChange() // what has waited for its word
	}
}
