package endpoint

import (
	"errors"
	"os"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// A single-threaded client neither reads nor sends heartbeats while its message handler runs, so a busy client looks dead at the
// AMQP level. The client's kernel still answers TCP keepalives and window probes, however, which distinguishes a busy client from
// a dead host. A busy client may stay silent for up to Config.BusyTimeout.
//
// With an IdleTimeout of 60 s, TCP probes an idle connection every 15 s. After 60 s without a frame, the reader checks whether
// the host still answers. If so, the reader checks again every 15 s, until the silence reaches BusyTimeout.
//
// TCP_USER_TIMEOUT is unsuitable for detecting the dead host, because that option also ends a connection whose receive buffer
// stays full, as happens to a busy client with a large prefetch.

// idleChecks is how many times per IdleTimeout the host of a silent peer is probed and the result is checked.
const idleChecks = 4

// probeHost makes TCP probe the peer's host while the connection is idle.
func (c *Conn) probeHost() {
	// This is Go's default keepalive interval. A long IdleTimeout should not make probes rarer than that.
	const longest = 15 * time.Second
	if socket := rawSocket(c.socket); socket != nil && c.cfg.BusyTimeout > 0 {
		setSocketKeepalive(socket, min(c.cfg.IdleTimeout/idleChecks, longest))
	}
}

// isBusy reports whether an inactive peer should get more time, because its host is alive and Config.BusyTimeout has not passed.
// A host counts as dead if a TCP probe or retransmission is unanswered, and nothing was acknowledged within the given tolerance.
func (c *Conn) isBusy(inactive, tolerance time.Duration) bool {
	socket := rawSocket(c.socket)
	return inactive < c.cfg.BusyTimeout && socket != nil && socketIsResponsive(socket, tolerance)
}

// idleDeadline returns when to call checkSilenceLocked next.
func (rd *reader) idleDeadline() time.Time {
	deadline := rd.lastFrame.Add(rd.c.cfg.IdleTimeout)
	if rd.busyUntil.After(deadline) {
		return rd.busyUntil
	}
	return deadline
}

// checkSilenceLocked closes the connection of a peer that has exceeded the IdleTimeout (2.4.5), unless the peer is busy.
func (rd *reader) checkSilenceLocked(now time.Time) {
	c := rd.c
	silence := now.Sub(rd.lastFrame)
	// Use half of IdleTimeout as the tolerance. A heartbeat was due halfway through the timeout. If the heartbeat is missing
	// because the host died, the host has acknowledged nothing for at least the second half.
	if c.isBusy(silence, c.cfg.IdleTimeout/2) {
		rd.busyUntil = now.Add(min(c.cfg.IdleTimeout/idleChecks, c.cfg.BusyTimeout-silence))
		return
	}
	condition, advice := amqp.ErrCondResourceLimitExceeded, ""
	if c.cfg.BusyTimeout > 0 {
		// The client should reconnect, and the libraries Proton and rhea do so only after this condition.
		condition = amqp.ErrCondConnectionForced
		advice = "; send heartbeats also during long jobs"
	}
	err := amqp.Errorf(condition, "local-idle-timeout expired: no frame for %v%s", silence.Round(time.Millisecond), advice)
	err.Info = map[amqp.Symbol]any{"reason": reasonIdle}
	c.failLocked(err)
}

const reasonIdle = "idle-timeout"

// IsIdleTimeout reports whether the link ended because the peer had sent no frame for Config.IdleTimeout. [Conn.Run] reports the
// same cause, but only several seconds later, because Run first waits for the peer's close frame. A Handler can
// skip that wait by calling [Conn.Abort].
func (d Detached) IsIdleTimeout() bool {
	return d.Lost && d.Err != nil && d.Err.Info["reason"] == reasonIdle
}

// IsUnresponsive reports whether an error of [Conn.Run] means that the peer had stopped sending or reading.
func IsUnresponsive(err error) bool {
	if local, ok := errors.AsType[*LocalError](err); ok {
		return local.Err.Info["reason"] == reasonIdle
	}
	return errors.Is(err, ErrDropped) && errors.Is(err, os.ErrDeadlineExceeded)
}
