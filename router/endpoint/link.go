package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// Link is a [*Sender] or a [*Receiver]: the local end of a link, named for what it does here. A peer's receiving link has a Sender here.
// All methods may be called from any goroutine and don't block.
type Link interface {
	// Session and Conn are what the link is part of.
	Session() *Session
	Conn() *Conn
	// Name is the link's name.
	Name() string
	// Remote is the peer's attach; nil until it came. It must not be changed. Its unsettled map is there until Accept, or, of an answer, until Handler.Attached has returned.
	Remote() *amqp.Attach
	// Pending tells that the peer's attach waits for Accept or Refuse.
	Pending() bool
	// AttachResponse makes the attach that would answer the peer's: termini, settle modes as the peer wished them, nothing else. The caller
	// changes what is different here, and gives it to Accept. The termini are the peer's own: replace, don't change them. Of an answer that
	// is too large for the peer's frames properties and capabilities are left out; if that is not enough the link is refused.
	AttachResponse() amqp.Attach
	// Refuse answers the peer's attach with an attach without terminus and a closing detach that says why (2.6.3). There will be a
	// Detached. False: there was nothing to answer.
	Refuse(err *amqp.Error) bool
	// Detach detaches the link; closed tells that it shall cease to exist for both sides, err (may be nil) why. What was sent but not yet
	// written is dropped (Outcome.Lost, not Sent). Settlements made before are sent before. After the peer's own detach it is the
	// answer, for a link that was held by HoldDetach or for a handler that wants another than the engine's (same closed
	// flag, no error). Detached comes with the peer's detach. False: the link is gone, or on its way.
	Detach(closed bool, err *amqp.Error) bool
	// ForceDetach is Detach of a link that shall cease to exist, without waiting for a peer that may be long gone: its final Outcomes, and Detached
	// (Lost), are told at once, and what the peer still says of it is ignored.
	ForceDetach(err *amqp.Error) bool
	// HoldDetach, called in Handler.Detached for a detach of the peer's, keeps the engine from answering it: Detach must be
	// called, when what the peer asked for is done.
	HoldDetach()
	// Post calls f on the reader goroutine, in order with the Handler's calls. It may be called from any goroutine. If the
	// link is ending or gone by then, f is not called.
	Post(f func())
	// Data is what SetData left with the link. Data does not lock: call SetData only on the reader goroutine, and only
	// while no other goroutine calls Data. (NewSender and NewReceiver take it as an argument.)
	Data() any
	SetData(v any)
}

// link is what senders and receivers have in common. All but the first group is guarded by the connection's lock.
type link struct {
	session   *Session
	self      Link
	snd       *Sender   // either this
	rcv       *Receiver // or that
	role      amqp.Role // ours
	name      string
	initiated bool // by us
	data      any

	handle uint32       // ours
	remote *amqp.Attach // the peer's
	local  amqp.Attach  // ours: what goes out, or went out
	size   int64        // of the peer's attach, as counted in conn.attachBytes

	pending      bool // the peer's attach waits for an answer
	attachOwed   bool
	attachSent   bool
	flowOwed     bool
	detachOwed   bool
	detachSent   bool
	detachRcvd   bool
	held         bool // the peer's detach waits for Detach
	failed       bool // our detach is because of a mistake of the peer's or carries an error
	detachClosed bool
	detachErr    *amqp.Error
	peerClosed   bool // closed flag of the peer's detach
	told         bool // Detached is told, or will be
	dirty        bool // on session.dirtyLinks
	refused      bool // by the engine, for want of room; counted in conn.refused

	// For operators (info.go), in nanoseconds since 1970.
	since      int64 // it is there
	drySince   int64 // its credit was used up last
	deliveries uint64
}

func (l *link) Session() *Session { return l.session }
func (l *link) Conn() *Conn       { return l.session.conn }
func (l *link) Name() string      { return l.name }
func (l *link) Data() any         { return l.data }

func (l *link) SetData(v any) {
	c := l.session.conn
	c.mu.Lock() // Conn.Links reads it
	defer c.mu.Unlock()
	l.data = v
}

func (l *link) Post(f func()) {
	c := l.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if l.usableLocked() {
		c.events = append(c.events, event{kind: evPosted, link: l, rare: &rareEvent{posted: f}})
		c.pokeLocked()
	}
}

func (l *link) Remote() *amqp.Attach {
	c := l.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return l.remote
}

func (l *link) Pending() bool {
	c := l.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return l.pending
}

// Deliveries is how many have gone over the link.
func (l *link) Deliveries() uint64 {
	c := l.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return l.deliveries
}

func (l *link) AttachResponse() amqp.Attach {
	c := l.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if l.remote == nil {
		return amqp.Attach{}
	}
	return amqp.Attach{
		Source:        l.remote.Source,
		Target:        l.remote.Target,
		Coordinator:   l.remote.Coordinator,
		OtherSource:   l.remote.OtherSource,
		OtherTarget:   l.remote.OtherTarget,
		SndSettleMode: l.remote.SndSettleMode,
		RcvSettleMode: l.remote.RcvSettleMode,
	}
}

// acceptLocked answers the peer's attach.
func (l *link) acceptLocked(answer amqp.Attach) bool {
	if !l.pending || !l.liveLocked() {
		return false
	}
	l.answerLocked()
	answer.Name, answer.Handle, answer.Role = l.name, l.handle, l.role
	if l.remote.Unsettled != nil && answer.Unsettled == nil {
		// 2.6.3: what comes back to an existing terminus says what it knows. The handler knows of no delivery.
		answer.Unsettled = []amqp.UnsettledDelivery{}
	}
	l.letGoNamedLocked()
	l.setLocalLocked(answer)
	l.attachOwed = true
	l.dirtyLocked()
	l.session.conn.owedLocked(nil)
	return true
}

// answerLocked records that the peer's attach is answered, and wakes the reader if a pipelined transfer waits for that.
func (l *link) answerLocked() {
	l.pending = false
	if c := l.session.conn; c.rd.unanswered == l {
		c.pokeLocked()
	}
}

// setLocalLocked fills in our attach what is the engine's business.
func (l *link) setLocalLocked(a amqp.Attach) {
	if l.role == amqp.RoleSender {
		a.InitialDeliveryCount = amqp.Some(uint32(0))
	} else {
		a.InitialDeliveryCount = amqp.Optional[uint32]{}
		if a.MaxMessageSize == 0 {
			a.MaxMessageSize = l.session.conn.cfg.MaxMessageSize
		}
		l.rcv.namesLocked(a.Unsettled)
	}
	l.local = a
}

func (l *link) Refuse(err *amqp.Error) bool {
	c := l.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return l.pending && l.detachLocked(true, err)
}

func (l *link) Detach(closed bool, err *amqp.Error) bool {
	c := l.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return l.detachLocked(closed, err)
}

func (l *link) ForceDetach(err *amqp.Error) bool {
	c := l.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if !l.detachLocked(true, err) {
		return false
	}
	l.goneLocked(Detached{Err: err, Lost: true})
	c.pokeLocked()
	return true
}

// detachLocked makes us owe a detach.
func (l *link) detachLocked(closed bool, err *amqp.Error) bool {
	if !l.liveLocked() {
		return false
	}
	if l.pending {
		// 2.6.3: an attach without our terminus, and a detach at once.
		l.answerLocked()
		refusal := amqp.Attach{
			Name: l.name, Handle: l.handle, Role: l.role,
			SndSettleMode: l.remote.SndSettleMode, RcvSettleMode: l.remote.RcvSettleMode,
		}
		if l.role == amqp.RoleSender {
			refusal.Target = l.remote.Target
		} else {
			refusal.Source = l.remote.Source
		}
		l.setLocalLocked(refusal)
		l.attachOwed = true
	}
	l.detachOwed, l.detachClosed, l.detachErr = true, closed, err
	l.failed = err != nil
	l.dropLocked()
	l.dirtyLocked()
	l.session.conn.owedLocked(nil)
	return true
}

// liveLocked tells whether frames of ours may still go out on the link, other than those that are owed already.
func (l *link) liveLocked() bool { return !l.detachOwed && !l.detachSent && l.session.liveLocked() }

// usableLocked tells whether the link may still be used by our side: not so when the peer has detached and we have not answered yet.
func (l *link) usableLocked() bool { return l.liveLocked() && !l.detachRcvd && !l.told }

// dropLocked gives up the payload of what is not written. What becomes of the deliveries is told later, by the reader.
func (l *link) dropLocked() {
	if l.snd != nil {
		l.snd.dropQueueLocked()
	} else {
		l.rcv.dropPartialLocked()
	}
}

func (l *link) HoldDetach() {
	c := l.session.conn
	c.mu.Lock()
	l.held = true
	c.mu.Unlock()
}

// answerDetachLocked answers the peer's detach after the handler was told of it.
func (l *link) answerDetachLocked() {
	if l.detachRcvd && !l.held {
		l.detachLocked(l.peerClosed, nil)
	}
}

// failLocked detaches the link for a mistake of the peer's (2.6.5). Called by the reader.
func (l *link) failLocked(err *amqp.Error) {
	if l.detachLocked(true, err) {
		l.goneLocked(Detached{Err: err, Lost: true})
	}
}

// vanishLocked is the end of a link of ours whose attach has not gone out, and must not.
func (l *link) vanishLocked(err *amqp.Error) {
	l.goneLocked(Detached{Err: err, Lost: true})
	l.attachOwed, l.detachOwed, l.detachSent, l.detachRcvd = false, false, true, true
	l.releaseLocked()
}

// goneLocked tells the handler the final Outcomes and Detached, if it was not told.
func (l *link) goneLocked(how Detached) {
	if l.told {
		return
	}
	l.told = true
	how.Local = l.detachOwed || l.detachSent || l.session.endedLocally || l.session.conn.closedLocally
	how.Orderly = !how.Local && (!how.Lost || l.session.endRcvd || l.session.conn.closeRcvd)
	l.dropLocked()
	if l.snd != nil {
		l.snd.loseDeliveriesLocked()
	} else {
		l.rcv.loseDeliveriesLocked()
	}
	c := l.session.conn
	c.events = append(c.events, event{kind: evDetached, link: l, rare: &rareEvent{detached: how}})
}

// releaseLocked forgets the link when both sides have detached.
func (l *link) releaseLocked() {
	s := l.session
	if !l.detachSent || !l.detachRcvd || s.byHandle == nil || s.byHandle[l.handle] != l {
		return
	}
	s.byHandle[l.handle] = nil
	s.unnameLocked(l)
	if l.snd != nil {
		l.snd.leaveLocked()
	}
	l.uncountLocked()
}

// uncountLocked gives back what the link counted as in its connection.
func (l *link) uncountLocked() {
	c := l.session.conn
	c.links--
	c.keepLocked(-l.size)
	l.size = 0
	if l.refused {
		c.refused--
	}
}
