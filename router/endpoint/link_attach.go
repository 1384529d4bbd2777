package endpoint

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// NewSender attaches a link that sends to the peer. The caller sets a.Name and any other fields it needs; the engine
// sets the handle, role and initial-delivery-count. data becomes the link's Data. The peer's response is reported by
// Handler.Attached or Handler.Detached.
//
// The error is [ErrClosed], [ErrNameInUse] or [ErrLimit].
func (s *Session) NewSender(a amqp.Attach, data any) (*Sender, error) {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	l, err := s.newLinkLocked(amqp.RoleSender, a, data)
	if err != nil {
		return nil, err
	}
	return l.snd, nil
}

// NewReceiver attaches a link that receives from the peer, and grants credit as soon as the peer responds. It is
// otherwise like [Session.NewSender].
func (s *Session) NewReceiver(a amqp.Attach, credit uint32, data any) (*Receiver, error) {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	l, err := s.newLinkLocked(amqp.RoleReceiver, a, data)
	if err != nil {
		return nil, err
	}
	l.rcv.limit = credit
	return l.rcv, nil
}

// newLinkLocked creates a locally initiated link and schedules its attach.
func (s *Session) newLinkLocked(role amqp.Role, a amqp.Attach, data any) (*link, error) {
	if !s.liveLocked() {
		return nil, ErrClosed
	}
	if old := s.byName[linkKey{a.Name, role}]; old != nil {
		if !old.detachRcvd || old.detachHeld {
			return nil, ErrNameInUse
		}
		// The peer has detached the old link of this name. Respond now, so that the response precedes the new attach.
		old.respondToDetachLocked()
	}
	l := s.addLinkLocked(role, a.Name)
	if l == nil {
		return nil, ErrLimit
	}
	l.initiated = true
	l.data = data
	a.Handle = l.handle
	a.Role = role
	l.setLocalLocked(a)
	l.needAttach = true
	l.markDirtyLocked()
	s.conn.signalWriterLocked(nil)
	return l, nil
}

// addLinkLocked creates a link on the lowest free local handle. It returns nil if no handle is free.
func (s *Session) addLinkLocked(role amqp.Role, name string) *link {
	handle, ok := s.newHandleLocked()
	if !ok {
		return nil
	}
	var l *link
	if role == amqp.RoleSender {
		snd := new(Sender)
		l = &snd.link
		l.snd, l.self = snd, snd
	} else {
		rcv := new(Receiver)
		l = &rcv.link
		l.rcv, l.self = rcv, rcv
		rcv.streamThreshold = uint64(s.conn.cfg.StreamThreshold)
	}
	l.session, l.role, l.name, l.handle, l.created = s, role, name, handle, time.Now().UnixNano()
	s.byHandle[handle] = l
	if s.byName == nil {
		s.byName = make(map[linkKey]*link)
	}
	s.byName[linkKey{name, role}] = l
	s.conn.sessions.links++
	return l
}

// removeNameLocked removes l from the name index, unless a newer link has taken the name.
func (s *Session) removeNameLocked(l *link) {
	key := linkKey{l.name, l.role}
	if s.byName[key] == l {
		delete(s.byName, key)
	}
}

// receiveAttachLocked processes an attach, which is either a request or the response to a local attach. size is the memory to
// charge for the frame, in bytes. If a live link has the same name, the Handler decides whether the new link replaces it ("link
// stealing", 2.6.1).
func (s *Session) receiveAttachLocked(a *amqp.Attach, size int64) {
	c := s.conn
	switch {
	case a.Handle > c.cfg.HandleMax:
		// 2.7.2: exceeding handle-max closes the connection, not only the session.
		c.failLocked(amqp.Errorf(amqp.ErrCondFramingError, "handle %d exceeds handle-max %d", a.Handle, c.cfg.HandleMax))
		return
	case int64(a.Handle) < int64(len(s.byRemote)) && s.byRemote[a.Handle] != nil:
		// 2.7.3: a handle in use closes the whole connection, although the error condition is one of the session errors.
		c.failLocked(amqp.Errorf(amqp.ErrCondHandleInUse, "handle %d is in use", a.Handle))
		return
	}
	// The unsettled map serves only to resume deliveries, which the engine does not support. Discard the map, which can be large.
	resuming := a.Unsettled != nil
	if resuming {
		withMap := a.Footprint()
		a.Unsettled = nil
		size = max(size-(withMap-a.Footprint()), 0)
	}
	l := s.byName[linkKey{a.Name, !a.Role}]
	if l != nil && l.initiated && l.remote == nil {
		s.bindLocked(l, a, size)
		s.receiveAttachResponseLocked(l, a)
		return
	}
	if l != nil && l.failed && !l.detachRcvd && !resuming {
		// 2.6.5: this side has detached the link with an error. Until the peer has detached too, the peer may attach the link
		// again only to resume it.
		s.failLocked(amqp.Errorf(amqp.ErrCondErrantLink, "link %.64q was detached with an error", a.Name))
		return
	}
	if c.sessions.links-c.sessions.refusedLinks >= c.cfg.MaxLinks {
		s.refuseLocked(a, amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"connection has reached its limit of %d links (max-links)", c.sessions.links-c.sessions.refusedLinks))
		return
	}
	held, err := s.takeLinkLocked(a.Handle, size)
	if err != nil {
		s.refuseLocked(a, err)
		return
	}
	if l = s.addLinkLocked(!a.Role, a.Name); l == nil {
		c.charges.releaseChargeLocked(&held)
		s.failLocked(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "no free handle for the attach response"))
		return
	}
	l.held = held
	l.pending = true
	s.bindLocked(l, a, size)
	if a.Role == amqp.RoleSender && !a.InitialDeliveryCount.Set {
		// The Handler never sees this link, so suppress Handler.Detached.
		l.notified = true
		l.failLocked(amqp.Errorf(amqp.ErrCondInvalidField, "attach.initial-delivery-count: required for a sender")) // 2.7.3
		return
	}
	c.events = append(c.events, event{kind: evAttached, link: l})
}

// refuseLocked refuses an attach that exceeds a resource limit (2.6.3), without involving the Handler. Only the link
// name is retained until the peer detaches. If too many refused links are outstanding, it ends the session instead.
func (s *Session) refuseLocked(a *amqp.Attach, err *amqp.Error) {
	c := s.conn
	size := int64(len(a.Name))
	// MaxRefusedLinks does not apply after Conn.LimitBuffers, because the user's account then pays for refused links, and so
	// limits their number.
	tooMany := c.sessions.refusedLinks >= c.cfg.MaxRefusedLinks && c.charges.buffers.Load() == nil
	if tooMany || c.charges.attachBytes+size > c.cfg.MaxAttachBytes+int64(c.cfg.MaxRefusedLinks)<<10 {
		s.failLocked(err)
		return
	}
	held := holding{buffers: size + linkOverhead}
	growth := tableGrowth(s.byRemote, a.Handle)
	if !c.chargeRefusedLocked(held.buffers+growth, err) {
		return
	}
	s.held.buffers += growth
	l := s.addLinkLocked(!a.Role, a.Name)
	if l == nil {
		c.charges.releaseChargeLocked(&held)
		s.failLocked(err)
		return
	}
	l.held = held
	c.sessions.refusedLinks++
	l.refused = true
	l.pending = true
	l.notified = true
	s.bindLocked(l, &amqp.Attach{Name: a.Name, Handle: a.Handle, Role: a.Role, SndSettleMode: a.SndSettleMode,
		RcvSettleMode: a.RcvSettleMode}, size)
	l.failLocked(err)
}

// bindLocked associates l with the peer's attach, which provides the remote handle and the initial flow state.
func (s *Session) bindLocked(l *link, a *amqp.Attach, size int64) {
	if n := int(a.Handle) + 1; n > len(s.byRemote) {
		s.byRemote = append(s.byRemote, make([]*link, n-len(s.byRemote))...)
		s.remoteDetached = append(s.remoteDetached, make([]bool, n-len(s.remoteDetached))...)
	}
	s.byRemote[a.Handle], s.remoteDetached[a.Handle] = l, false
	l.remote = a
	l.size = size
	s.conn.charges.attachBytes += size
	if l.rcv != nil {
		l.rcv.initCountLocked(a.InitialDeliveryCount.Or(0))
	}
	if l.needFlow { // schedule a flow that had to wait for the peer's attach
		l.markDirtyLocked()
	}
}

// receiveAttachResponseLocked processes the peer's response to a local attach.
func (s *Session) receiveAttachResponseLocked(l *link, a *amqp.Attach) {
	if l.needDetach || l.detachSent {
		return
	}
	terminus := a.Source != nil || a.OtherSource != nil
	if l.role == amqp.RoleSender {
		terminus = a.Target != nil || a.Coordinator != nil || a.OtherTarget != nil
	}
	if !terminus {
		return // 2.6.3: a null terminus is a refusal. The detach that follows carries the error.
	}
	s.conn.events = append(s.conn.events, event{kind: evAttached, link: l})
}

// receiveDetachLocked processes a detach, which is either a request or the response to a local detach.
func (s *Session) receiveDetachLocked(d *amqp.Detach) {
	l := s.linkLocked(d.Handle)
	if l == nil {
		return
	}
	s.byRemote[d.Handle], s.remoteDetached[d.Handle] = nil, true
	l.detachRcvd = true
	l.peerClosed = d.Closed
	l.notifyDetachedLocked(Detached{Closed: d.Closed, Err: d.Error, Response: l.needDetach || l.detachSent})
	l.releaseLocked()
}
