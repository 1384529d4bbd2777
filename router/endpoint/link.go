package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// Link is the local end of a link (2.6): a [*Sender] or a [*Receiver]. A link on which the peer receives is a Sender here. The
// methods do not block and, except for Data and SetData, are safe for concurrent use.
type Link interface {
	// Session and Conn return the session and connection that the link belongs to.
	Session() *Session
	Conn() *Conn
	// Name returns the link name.
	Name() string
	// Remote returns the peer's attach, without the unsettled map, or nil if the attach has not arrived. The caller must not
	// modify the result.
	Remote() *amqp.Attach
	// Pending reports whether the peer's attach awaits Accept or Refuse.
	Pending() bool
	// AttachResponse returns an attach that the caller can edit and pass to Sender.Accept or Receiver.Accept. The attach echoes
	// only the peer's termini (source and target) and settle modes. The termini are shared with the peer's attach, so replace a
	// terminus instead of modifying it.
	//
	// If the attach passed to Accept exceeds the peer's frame size, the engine omits the properties and capabilities. If that is
	// not enough, the link is refused.
	AttachResponse() amqp.Attach
	// Refuse responds to the peer's attach with a null terminus and a closing detach that carries err (2.6.3).
	// Handler.Detached follows. Refuse returns false if the link was not pending.
	Refuse(err *amqp.Error) bool
	// Detach detaches the link, and closes it if closed is true (2.6.6). err may be nil. Earlier settlements are sent first;
	// unwritten deliveries are reported as lost. Handler.Detached is called when the peer responds. Detach returns false if the
	// link is already ending.
	//
	// If the peer has detached first, Detach sends the response. Use this after HoldDetach, or in Handler.Detached to replace the
	// automatic response, which echoes the peer's closed flag without an error.
	Detach(closed bool, err *amqp.Error) bool
	// ForceDetach closes the link without waiting for a peer that may be unreachable. The final Outcomes and
	// Handler.Detached, with Lost set, are reported at once, and further frames for the link are ignored. It returns
	// false if the link is already ending.
	ForceDetach(err *amqp.Error) bool
	// HoldDetach suppresses the automatic response to the peer's detach. Call it in Handler.Detached, and call Detach
	// when the work that the detach requested is done.
	HoldDetach()
	// Post schedules f on the reader goroutine, in order with Handler calls. f is not called if the link is ending by
	// then.
	Post(f func())
	// Data returns the application value set by SetData, Session.NewSender or Session.NewReceiver. Data is not
	// synchronized: call SetData only on the reader goroutine, and only while no other goroutine can call Data.
	Data() any
	SetData(v any)
}

// link is the state common to Sender and Receiver. All fields after the first group are guarded by Conn.mu.
type link struct {
	session   *Session
	self      Link
	snd       *Sender   // nil for a Receiver
	rcv       *Receiver // nil for a Sender
	role      amqp.Role // the local role
	name      string
	initiated bool // this side sent the first attach
	data      any

	handle uint32       // the local handle
	remote *amqp.Attach // nil until received
	local  amqp.Attach  // the attach that is or will be sent
	size   int64        // size of the peer's attach, counted toward Config.MaxAttachBytes
	held   holding

	pending      bool // the peer's attach awaits a response
	needAttach   bool
	attachSent   bool
	needFlow     bool
	needDetach   bool
	detachSent   bool
	detachRcvd   bool
	detachHeld   bool // HoldDetach was called
	failed       bool // the local detach carries an error
	detachClosed bool
	detachErr    *amqp.Error
	peerClosed   bool // closed flag of the peer's detach
	notified     bool // Handler.Detached is queued or done, or is suppressed because the Handler never saw the link
	dirty        bool // queued in Session.dirtyLinks, because it has control frames to write
	refused      bool // refused because of a resource limit; counted in sessionTable.refusedLinks

	// Reported by Conn.Links. Times are Unix nanoseconds.
	created       int64 // when the link was created
	noCreditSince int64 // when credit last ran out
	deliveries    uint64
}

func (l *link) Session() *Session { return l.session }
func (l *link) Conn() *Conn       { return l.session.conn }
func (l *link) Name() string      { return l.name }
func (l *link) Data() any         { return l.data }

func (l *link) SetData(v any) {
	c := l.session.conn
	c.mu.Lock() // Conn.Links reads data under the lock
	defer c.mu.Unlock()
	l.data = v
}

func (l *link) Post(f func()) {
	c := l.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if l.usableLocked() {
		c.events = append(c.events, event{kind: evPosted, link: l, extra: &eventExtra{posted: f}})
		c.interruptReaderLocked()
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

// Deliveries returns the number of complete deliveries transferred on the link.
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

// acceptLocked schedules the response to the peer's attach. It returns false if the link is not pending or is ending.
func (l *link) acceptLocked(response amqp.Attach) bool {
	if !l.pending || !l.liveLocked() {
		return false
	}
	l.clearPendingLocked()
	response.Name = l.name
	response.Handle = l.handle
	response.Role = l.role
	l.setLocalLocked(response)
	l.needAttach = true
	l.markDirtyLocked()
	l.session.conn.signalWriterLocked(nil)
	return true
}

// clearPendingLocked records that the peer's attach has a response. If the peer has sent a transfer without waiting for the
// response, the reader is paused at that transfer, and is woken.
func (l *link) clearPendingLocked() {
	l.pending = false
	if c := l.session.conn; c.rd.pendingLink == l {
		c.interruptReaderLocked()
	}
}

// setLocalLocked stores a as the local attach, filling in the fields that the engine controls.
func (l *link) setLocalLocked(a amqp.Attach) {
	if l.role == amqp.RoleSender {
		a.InitialDeliveryCount = amqp.Some(uint32(0))
	} else {
		a.InitialDeliveryCount = amqp.Optional[uint32]{}
		if a.MaxMessageSize == 0 {
			a.MaxMessageSize = l.session.conn.cfg.MaxMessageSize
		}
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
	l.notifyDetachedLocked(Detached{Err: err, Lost: true})
	c.interruptReaderLocked()
	return true
}

// detachLocked schedules a detach and drops buffered payloads. It returns false if the link is already ending.
func (l *link) detachLocked(closed bool, err *amqp.Error) bool {
	if !l.liveLocked() {
		return false
	}
	if l.pending {
		// 2.6.3: refuse with a null local terminus, then detach.
		l.clearPendingLocked()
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
		l.needAttach = true
	}
	l.needDetach = true
	l.detachClosed = closed
	l.detachErr = err
	l.failed = err != nil
	l.dropLocked()
	l.markDirtyLocked()
	l.session.conn.signalWriterLocked(nil)
	return true
}

// liveLocked reports whether new frames may still be scheduled on the link.
func (l *link) liveLocked() bool { return !l.needDetach && !l.detachSent && l.session.liveLocked() }

// usableLocked is like liveLocked, but is also false once the peer has detached or Handler.Detached has been queued.
func (l *link) usableLocked() bool { return l.liveLocked() && !l.detachRcvd && !l.notified }

// dropLocked releases the link's buffered payloads. It does not tell the Handler which deliveries are lost; notifyDetachedLocked
// does that.
func (l *link) dropLocked() {
	if l.snd != nil {
		l.snd.dropQueueLocked()
	} else {
		l.rcv.dropPartialLocked()
		l.rcv.stopMeterLocked()
	}
}

func (l *link) HoldDetach() {
	c := l.session.conn
	c.mu.Lock()
	l.detachHeld = true
	c.mu.Unlock()
}

// respondToDetachLocked schedules the default response to the peer's detach, unless HoldDetach was called.
func (l *link) respondToDetachLocked() {
	if l.detachRcvd && !l.detachHeld {
		l.detachLocked(l.peerClosed, nil)
	}
}

// failLocked detaches the link with an error (2.6.5) and notifies the Handler without waiting for the peer.
func (l *link) failLocked(err *amqp.Error) {
	if l.detachLocked(true, err) {
		l.notifyDetachedLocked(Detached{Err: err, Lost: true})
	}
}

// abandonLocked ends a locally initiated link whose attach cannot be sent. The peer never learns of the link.
func (l *link) abandonLocked(err *amqp.Error) {
	l.notifyDetachedLocked(Detached{Err: err, Lost: true})
	l.needAttach = false
	l.needDetach = false
	l.detachSent = true
	l.detachRcvd = true
	l.releaseLocked()
}

// notifyDetachedLocked queues the final Outcomes and the Detached event, at most once.
func (l *link) notifyDetachedLocked(d Detached) {
	if l.notified {
		return
	}
	l.notified = true
	d.Local = l.needDetach || l.detachSent || l.session.endedLocally || l.session.conn.closing.byApplication
	d.Orderly = !d.Local && (!d.Lost || l.session.endRcvd || l.session.conn.closing.received)
	l.dropLocked()
	if l.snd != nil {
		l.snd.loseDeliveriesLocked()
	} else {
		l.rcv.loseDeliveriesLocked()
	}
	c := l.session.conn
	c.events = append(c.events, event{kind: evDetached, link: l, extra: &eventExtra{detached: d}})
}

// releaseLocked frees the link's handle and name once both sides have detached.
func (l *link) releaseLocked() {
	s := l.session
	if !l.detachSent || !l.detachRcvd || s.byHandle == nil || s.byHandle[l.handle] != l {
		return
	}
	s.byHandle[l.handle] = nil
	s.removeNameLocked(l)
	if l.snd != nil {
		l.snd.removeBlockedLocked()
	}
	l.unchargeLocked()
}

// unchargeLocked removes the link from the connection's counts, and releases the memory that the link has charged to the user's
// account.
func (l *link) unchargeLocked() {
	c := l.session.conn
	c.sessions.links--
	c.charges.attachBytes -= l.size
	c.charges.releaseChargeLocked(&l.held)
	l.size = 0
	if l.refused {
		c.sessions.refusedLinks--
	}
}
