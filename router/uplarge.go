package router

import (
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// upLarge is a large message on its way to the node above: on a link and in a session of its own, since it takes long. What follows from the same publisher to the
// same address waits for it (route.large). Its rest is read once, so it can be sent again only if that has not begun.
type upLarge struct {
	store.Publish
	uplink *uplink
	since  time.Time

	aborted atomic.Bool // by its publisher, who wants no answer
	whole   atomic.Bool // all of it went out

	// guarded by uplink.mu
	link  *endpoint.Sender
	begun bool
	over  bool
}

func (u *uplink) publishLarge(p store.Publish) {
	x := &upLarge{Publish: p, uplink: u, since: time.Now()}
	u.upward(p.Address).use() // it is published to
	u.mu.Lock()
	u.large[x] = struct{}{}
	u.mu.Unlock()
	x.ascend()
}

// ascend makes a link to the node above.
func (x *upLarge) ascend() {
	u := x.uplink
	a := u.above.Load()
	u.mu.Lock()
	defer u.mu.Unlock()
	if a == nil || x.link != nil || x.begun || x.over || !a.asking.may(x) {
		return
	}
	s, err := a.conn.Begin()
	if err != nil {
		a.asking.answered(x)
		return
	}
	u.links++
	x.link, _ = s.NewSender(amqp.Attach{
		Name: fmt.Sprint(linkLarge, u.links), SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{Address: u.router.cfg.Node}, Target: &amqp.Target{Address: x.Address},
		Properties: map[amqp.Symbol]any{propEdgeProducer: u.producer[:], propEdgeLarge: true},
	}, x)
}

// credit sends the message, when there is some.
func (x *upLarge) credit(above *ascent, l *endpoint.Sender) {
	u := x.uplink
	u.mu.Lock()
	if x.begun || x.over || l.Credit() == 0 || above.resting.Load() {
		u.mu.Unlock()
		return
	}
	x.begun = true
	u.mu.Unlock()
	beginning := x.Payload
	if head, tail := keyed(x.Key, x.Payload); head != nil {
		beginning = append(head, tail...)
	}
	msg := endpoint.NewBorrowedMessage(beginning, x)
	feed := endpoint.NewFeed(msg, beginning, x, func(whole bool) {
		x.whole.Store(whole)
		x.Tail.Close()
	})
	msg.Release()
	x.Tail.OnReadable(feed.Fill)
	if _, err := l.Send(&endpoint.Outgoing{Tap: feed.Tap, Tag: appendEdgeTag(nil, u.number.Add(1), x.Type), Cookie: x}, l.Conn().Batch()); err != nil {
		feed.Close()
		x.Tail.Close()
		x.end(&store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondMessageSizeExceeded, "the message can't be sent to the node above: %v", err)})
	}
}

// Release does nothing: the beginning is the store's own (endpoint.Releaser).
func (x *upLarge) Release() {}

// Read reads what follows the beginning (endpoint.Source).
func (x *upLarge) Read(b []byte) (int, error) {
	n, err := x.Tail.Read(b)
	if err != nil && err != io.EOF {
		x.aborted.Store(true)
	}
	return n, err
}

// Written does nothing: what was read is counted where it came in.
func (x *upLarge) Written(int) {}

// outcome answers the publisher.
func (x *upLarge) outcome(o *endpoint.Outcome) {
	var a store.Result
	switch {
	case !o.Final:
		return
	case !o.Lost:
		a = x.uplink.answerOf(x.Address, o.State)
	case x.aborted.Load():
		x.end(nil)
		return
	case x.whole.Load():
		a = store.Result{Kind: store.Unknown}
	default:
		a = store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondIllegalState, "the connection to the node above was lost while the message was on its way: send it again")}
	}
	x.end(&a)
}

func (x *upLarge) detached(d endpoint.Detached) {
	x.uplink.mu.Lock()
	x.link = nil
	x.uplink.mu.Unlock()
	if !d.Lost && d.Err != nil {
		a := refusedBy(d.Err)
		x.end(&a)
	}
}

// look gives up what has waited for too long, as upward.look does. What has begun has its outcome by its link.
func (x *upLarge) look(now time.Time, alone bool) {
	u := x.uplink
	u.mu.Lock()
	begun, linked := x.begun, x.link != nil
	u.mu.Unlock()
	late := now.Sub(x.since) > unanswered
	switch _, unseen := u.forsake(x.Address, alone); {
	case begun:
	case linked && late:
		a := u.unwanted(x.Address)
		x.end(&a)
	case linked:
	case unseen.now || late:
		if !unseen.count || u.CountPartitioned(x.Address) {
			x.end(&unseen.Result)
		}
	default:
		x.ascend()
	}
}

// end answers the publisher, if he wants an answer, and lets the link go.
func (x *upLarge) end(a *store.Result) {
	u := x.uplink
	u.mu.Lock()
	over, link, begun := x.over, x.link, x.begun
	x.over = true
	delete(u.large, x)
	u.mu.Unlock()
	if over {
		return
	}
	if !begun {
		x.Tail.Close() // else it may be read at this moment: its feed does so
	}
	if link != nil {
		link.Detach(true, nil)
	}
	if a != nil {
		x.Receipt.Done(*a)
	}
}
