package endpoint

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// receiveLocked processes one frame. It returns false, without consuming the frame, if the reader must pause.
func (c *Conn) receiveLocked(f amqp.Frame) bool {
	if len(f.Body) == 0 {
		c.rd.unproductiveFrames++
		return true // a heartbeat (AMQP 1.0, section 2.4.5)
	}
	code, err := amqp.PerformativeCode(f.Body)
	switch {
	case c.closing.discarding:
		// 2.4.6: after starting to close, ignore every frame but the peer's close. Even a malformed close completes the
		// handshake.
		if err == nil && code == amqp.CodeClose {
			c.receiveCloseLocked(f)
		}
		c.rd.unproductiveFrames++
		return true
	case err != nil:
		c.failLocked(toAMQPError(err))
		return true
	case c.opening.remote == nil && code != amqp.CodeOpen:
		// 2.4.1: open must be the first frame.
		c.failLocked(amqp.Errorf(amqp.ErrCondNotAllowed, "first frame is not an open"))
		return true
	}
	switch code {
	case amqp.CodeOpen:
		c.receiveOpenLocked(f)
	case amqp.CodeBegin:
		c.rd.unproductiveFrames++
		c.CountRequest()
		c.receiveBeginLocked(f)
	case amqp.CodeClose:
		c.receiveCloseLocked(f)
	case amqp.CodeAttach, amqp.CodeFlow, amqp.CodeTransfer, amqp.CodeDisposition, amqp.CodeDetach, amqp.CodeEnd:
		s := c.sessionLocked(f.Channel)
		if s != nil {
			return s.receiveLocked(code, f.Body)
		}
	default:
		c.failLocked(amqp.Errorf(amqp.ErrCondNotImplemented, "unknown performative 0x%x", code))
	}
	return true
}

// sessionLocked returns the session on the peer's channel. If there is none, it fails the connection and returns nil.
func (c *Conn) sessionLocked(channel uint16) *Session {
	if !c.checkChannelLocked(channel) {
		return nil
	}
	if int(channel) < len(c.sessions.byRemoteChannel) && c.sessions.byRemoteChannel[channel] != nil {
		return c.sessions.byRemoteChannel[channel]
	}
	c.failLocked(amqp.Errorf(amqp.ErrCondNotAllowed, "no session on channel %d", channel))
	return nil
}

// checkChannelLocked fails the connection and returns false if channel exceeds channel-max (2.7.1).
func (c *Conn) checkChannelLocked(channel uint16) bool {
	if channel <= c.cfg.ChannelMax {
		return true
	}
	c.failLocked(amqp.Errorf(amqp.ErrCondFramingError, "channel %d exceeds channel-max %d", channel, c.cfg.ChannelMax))
	return false
}

// failLocked closes the connection with an error and notifies the Handler without waiting for the peer.
func (c *Conn) failLocked(err *amqp.Error) {
	if c.closing.needed || c.closing.sent {
		return
	}
	c.closeLocked(err)
	c.sessions.notifyAllEndedLocked(err)
}

// minPeerIdleTimeout is the shortest idle-time-out that a peer may request.
const minPeerIdleTimeout = 10 * time.Millisecond

// maxOpenBytes limits the decoded size of an open, which is retained for every connection.
const maxOpenBytes = 64 << 10

func (c *Conn) receiveOpenLocked(f amqp.Frame) {
	o := new(amqp.Open)
	_, err := o.Decode(f.Body)
	switch {
	case err != nil:
		c.failLocked(toAMQPError(err))
		return
	case c.opening.remote != nil:
		c.failLocked(amqp.Errorf(amqp.ErrCondNotAllowed, "duplicate open"))
		return
	case f.Channel != 0:
		c.failLocked(amqp.Errorf(amqp.ErrCondNotAllowed, "open on channel %d, must be on channel 0", f.Channel)) // 2.4.1
		return
	case o.MaxFrameSize < amqp.MinMaxFrameSize:
		// 2.7.1: both peers must accept frames of 512 bytes.
		c.failLocked(amqp.Errorf(amqp.ErrCondInvalidField,
			"open.max-frame-size is %d, minimum is %d", o.MaxFrameSize, amqp.MinMaxFrameSize))
		return
	}
	idle := time.Duration(o.IdleTimeOut) * time.Millisecond
	if idle > 0 && idle < minPeerIdleTimeout {
		c.failLocked(amqp.Errorf(amqp.ErrCondInvalidField, "open.idle-time-out is %v, minimum is %v", idle, minPeerIdleTimeout)) // 2.4.5
		return
	}
	size := max(int64(len(f.Body)), o.Footprint())
	if size > maxOpenBytes {
		c.failLocked(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "open needs %d bytes of memory, maximum is %d", size, maxOpenBytes))
		return
	}
	if err := c.takeLocked(size, 0); err != nil {
		c.failLocked(err)
		return
	}
	c.charges.attachBytes += size
	c.opening.remote = o
	c.rd.opened = true
	// Cap outgoing frames even if the peer accepts more, because a large frame delays all other links.
	c.limits.maxFrameSize = min(o.MaxFrameSize, maxOutFrameSize)
	c.limits.maxAttachSize = min(o.MaxFrameSize, maxOutAttachSize)
	c.limits.channelMax = min(o.ChannelMax, c.cfg.ChannelMax)
	c.limits.heartbeatInterval = idle / 2
	c.events = append(c.events, event{kind: evOpened, extra: &eventExtra{open: o}})
	for _, s := range c.sessions.byLocalChannel {
		if s != nil && s.localChannel > o.ChannelMax {
			s.abandonLocked(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "channel exceeds the peer's channel-max %d", o.ChannelMax))
		}
	}
	c.signalWriterLocked(&c.batch) // the writer must at least start sending heartbeats
}

func (c *Conn) receiveBeginLocked(f amqp.Frame) {
	if !c.checkChannelLocked(f.Channel) {
		return
	}
	var b amqp.Begin
	if _, err := b.Decode(f.Body); err != nil {
		c.failLocked(toAMQPError(err)) // Fail the whole connection, because there is no session to end yet.
		return
	}
	if int(f.Channel) < len(c.sessions.byRemoteChannel) && c.sessions.byRemoteChannel[f.Channel] != nil {
		s := c.sessions.byRemoteChannel[f.Channel]
		if !s.needEnd && !s.endSent {
			s.failLocked(amqp.Errorf(amqp.ErrCondIllegalState, "channel %d already has a session", f.Channel))
		}
		return
	}
	var s *Session
	if b.RemoteChannel.Set {
		if n := int(b.RemoteChannel.Value); n < len(c.sessions.byLocalChannel) {
			s = c.sessions.byLocalChannel[n]
		}
		if s == nil || !s.initiated || s.remote != nil || !s.beginSent {
			c.failLocked(amqp.Errorf(amqp.ErrCondInvalidField,
				"begin.remote-channel %d does not match a session that awaits a response", b.RemoteChannel.Value))
			return
		}
	} else if s = c.newSessionLocked(); s == nil {
		c.failLocked(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "no free channel for the begin response"))
		return
	}
	refusal := s.chargeBeginLocked(f, &b)
	if c.closing.discarding {
		return // chargeBeginLocked has closed the connection, because the user's account had no room even for a refused session.
	}
	if n := int(f.Channel) + 1; n > len(c.sessions.byRemoteChannel) {
		c.sessions.byRemoteChannel = append(c.sessions.byRemoteChannel, make([]*Session, n-len(c.sessions.byRemoteChannel))...)
	}
	c.sessions.byRemoteChannel[f.Channel] = s
	s.receiveBeginLocked(f.Channel, &b)
	if refusal != nil {
		s.failLocked(refusal)
	}
}

func (c *Conn) receiveCloseLocked(f amqp.Frame) {
	var cl amqp.Close
	_, err := cl.Decode(f.Body)
	if err != nil && !c.closing.discarding {
		c.failLocked(toAMQPError(err))
	}
	c.closing.received = true
	if c.closing.needed || c.closing.sent {
		c.closing.stopLocked()
		return
	}
	c.closing.peerErr = cl.Error
	for _, s := range c.sessions.byLocalChannel {
		if s != nil && c.closing.sentErr == nil {
			c.closing.sentErr = s.unsentErrorLocked()
		}
	}
	c.sessions.notifyAllEndedLocked(nil)
	c.closing.needed = true
	c.closing.discarding = true
	c.opening.deferred = false
	c.closing.wait = closeWaitHandler
	c.closing.deadline = time.Now().Add(c.cfg.CloseTimeout)
	_ = c.nc.SetDeadline(c.closing.deadline)
	c.closing.stopLocked()
}

// newSessionLocked creates a session on the lowest free channel (2.5.1). It returns nil if no channel is free.
func (c *Conn) newSessionLocked() *Session {
	i := slices.Index(c.sessions.byLocalChannel, nil)
	if i < 0 {
		i = len(c.sessions.byLocalChannel)
	}
	if i > int(c.limits.channelMax) { // Even a reused slot can exceed channelMax, if the peer's open has lowered that limit.
		return nil
	}
	if i == len(c.sessions.byLocalChannel) {
		c.sessions.byLocalChannel = append(c.sessions.byLocalChannel, nil)
	}
	s := &Session{
		conn:         c,
		localChannel: uint16(i),
		// Tolerate transfers that the peer sends before the local begin has granted a window.
		incomingWindow: incomingWindow{slack: c.cfg.SessionWindow},
		// The peer's begin may lower handleMax, and will set remoteWindow.
		handleMax: c.cfg.HandleMax,
	}
	c.sessions.byLocalChannel[i] = s
	return s
}
