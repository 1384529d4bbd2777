package endpoint

import (
	"errors"
	"os"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// A single-threaded client neither reads nor sends heartbeats while its handler runs. Its kernel still answers TCP's
// keepalives and window probes, and that tells it from a dead host. See Config.BusyTimeout.
//
// TCP_USER_TIMEOUT was rejected for finding the dead host: it also ends a connection whose receive buffer stays full, as
// that of a busy client with a deep prefetch does.

// idleChecks is how often per IdleTimeout the host of a silent peer is probed, and the result is checked.
const idleChecks = 4

// probeHost makes TCP probe the peer's host while the connection is idle.
func (c *Conn) probeHost() {
	const longest = 15 * time.Second // Go's default, which a long IdleTimeout should not relax
	if socket := rawSocket(c.socket); socket != nil && c.cfg.BusyTimeout > 0 {
		setSocketKeepalive(socket, min(c.cfg.IdleTimeout/idleChecks, longest))
	}
}

// isBusy reports whether a peer that has done nothing for that long is still given time. Its host counts as dead if it
// owes TCP an answer, and has given none for the tolerance.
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

// checkSilenceLocked closes the connection of a peer that has exceeded the IdleTimeout (2.4.5), unless it is busy.
func (rd *reader) checkSilenceLocked(now time.Time) {
	c := rd.c
	silence := now.Sub(rd.lastFrame)
	// The peer's next heartbeat was due after half of the timeout. If it is missing because the host died, the host has
	// been dead for the other half.
	if c.isBusy(silence, c.cfg.IdleTimeout/2) {
		rd.busyUntil = now.Add(min(c.cfg.IdleTimeout/idleChecks, c.cfg.BusyTimeout-silence))
		return
	}
	condition := amqp.ErrCondResourceLimitExceeded
	if c.cfg.BusyTimeout > 0 {
		condition = amqp.ErrCondConnectionForced // after any other, Proton and rhea do not reconnect
	}
	err := amqp.Errorf(condition, "local-idle-timeout expired: no frame for %v; send heartbeats also during long jobs",
		silence.Round(time.Millisecond))
	err.Info = map[amqp.Symbol]any{"reason": reasonIdle}
	c.failLocked(err)
}

const reasonIdle = "idle-timeout"

// IsUnresponsive reports whether an error of [Conn.Run] means that the peer had stopped sending or reading.
func IsUnresponsive(err error) bool {
	if local, ok := errors.AsType[*LocalError](err); ok {
		return local.Err.Info["reason"] == reasonIdle
	}
	return errors.Is(err, ErrDropped) && errors.Is(err, os.ErrDeadlineExceeded)
}
