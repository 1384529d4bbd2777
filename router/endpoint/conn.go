package endpoint

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// A Conn is an AMQP connection (2.4). Create a Conn with [Accept] or [Client], then call [Conn.Run].
type Conn struct {
	// These fields do not change after the handshake.
	socket   net.Conn // as passed to Accept or Client
	nc       net.Conn // the same as socket, unless negotiate has added a TLS layer on top
	cfg      Config   // an exception: ChargeTo and UnlimitWindows change cfg under mu
	h        Handler
	isClient bool
	login    loginResult

	// Owned by the reader goroutine.
	rd    reader
	batch Batch
	data  any

	interrupt chan struct{} // wakes a paused reader, so that it makes the queued Handler calls

	mu       sync.Mutex // guards this group, and the connection's sessions and links
	events   []event
	opening  openState
	closing  closeState
	limits   peerLimits
	sessions sessionTable
	charges  accountCharges
	records  deliveryRecords
	out      sendQueue
	writer   writerState
	progress writeProgress
	probe    connProbe
	stats    Stats

	stallReportedAt time.Time // When the reader's wait for memory last timed out. Guarded by waitList.mu.

	traces atomic.Pointer[[]*Trace] // The running frame captures, or nil. The slice is replaced under mu, and read without the lock.
}

// Stats holds the counters and gauges of a connection.
type Stats struct {
	FramesIn, FramesOut       uint64
	BytesIn, BytesOut         uint64
	DeliveriesIn              uint64 // completely received
	DeliveriesOut             uint64 // completely written
	Refused                   uint64 // deliveries refused because the Budget was exhausted
	Writes                    uint64 // write calls on the socket
	Sessions, Links           int    // currently open
	UnsettledIn, UnsettledOut int
	Queued                    int   // deliveries not yet completely written
	QueuedBytes               int64 // unwritten payload bytes
}

// Accept returns the server side of a connection over nc. No I/O happens until Run.
func Accept(nc net.Conn, cfg Config, h Handler) *Conn { return newConn(nc, cfg, h, false) }

// Client returns the client side of a connection over nc. No I/O happens until Run.
func Client(nc net.Conn, cfg Config, h Handler) *Conn { return newConn(nc, cfg, h, true) }

func newConn(nc net.Conn, cfg Config, h Handler, isClient bool) *Conn {
	cfg = cfg.withDefaults()
	c := &Conn{
		socket: nc, nc: nc, cfg: cfg, h: h, isClient: isClient,
		interrupt: make(chan struct{}, 1),
		opening: openState{
			deferred: !isClient,
			local: &amqp.Open{
				ContainerID:         cfg.ContainerID,
				Hostname:            cfg.Hostname,
				MaxFrameSize:        cfg.MaxFrameSize,
				ChannelMax:          cfg.ChannelMax,
				OfferedCapabilities: cfg.OfferedCapabilities,
				Properties:          cfg.Properties,
			},
		},
		closing: closeState{stop: make(chan struct{})},
		// 2.4.1: outgoing frames are limited to 512 bytes until the peer's open allows more.
		limits: peerLimits{maxFrameSize: amqp.MinMaxFrameSize, maxAttachSize: amqp.MinMaxFrameSize, channelMax: cfg.ChannelMax},
		writer: writerState{wake: make(chan struct{}, 1), done: make(chan struct{})},
	}
	if cfg.IdleTimeout > 0 {
		// 2.4.5: advertise half of IdleTimeout, so that a slightly late heartbeat does not end the connection.
		c.opening.local.IdleTimeOut = uint32(min(cfg.IdleTimeout/(2*time.Millisecond), 1<<32-1))
	}
	c.rd.c = c
	return c
}

// Run performs the handshake, serves the connection until it ends, and closes the socket. Run calls the Handler on the calling
// goroutine and must be called exactly once. When ctx is done, the connection is closed with amqp:connection:forced, or with the
// cause of ctx if that is an [*amqp.Error].
//
// Run returns nil if either side closed the connection without an error. Otherwise the error is a [*PeerError] or a
// [*LocalError], or wraps [ErrHandshake], [ErrAuthentication] or [ErrDropped].
func (c *Conn) Run(ctx context.Context) error {
	defer func() { c.nc.Close() }()
	if c.cfg.Internal {
		LimitUnsent(c.socket)
	}
	c.rd.begin()
	defer c.rd.end()
	c.startHandshakeTimeout(ctx)
	stopAbort := context.AfterFunc(ctx, c.abortHandshake)
	err := c.negotiate(ctx)
	if !stopAbort() && err == nil {
		err = fmt.Errorf("%w: %w", ErrHandshake, context.Cause(ctx))
	}
	if err != nil {
		if !errors.Is(err, io.EOF) && ctx.Err() == nil {
			c.linger()
		}
		c.h.Closed(c, err)
		return err
	}
	_ = c.nc.SetWriteDeadline(time.Time{})
	unwatch := context.AfterFunc(ctx, func() {
		reason, ok := context.Cause(ctx).(*amqp.Error)
		if !ok {
			reason = amqp.Errorf(amqp.ErrCondConnectionForced, "shutting down")
		}
		c.Close(reason)
	})
	defer unwatch()

	go c.write()
	c.read()
	c.awaitWriter(ctx)
	c.resetIfCloseIgnored()

	err = c.finish()
	c.h.Closed(c, err)
	return err
}

// finish releases the connection's resources, makes the remaining Handler calls and returns Run's result.
func (c *Conn) finish() error {
	c.mu.Lock()
	c.closing.dead = true
	c.out.releaseEncodedLocked()
	c.progress.stopLocked()
	c.closing.stopLocked()
	c.sessions.notifyAllEndedLocked(nil)
	c.releaseAllChargesLocked()
	c.sessions.clearLocked()
	c.endTracesLocked()
	c.flushRecordChargeLocked()
	c.takeEventsLocked()
	err := c.closing.runErrorLocked(c.opening.remote != nil)
	unblocked := c.out.takeUnblockedLocked()
	c.mu.Unlock()
	resumeSources(unblocked)
	c.handleEvents()
	c.batch.Flush()
	return err
}

// Begin starts a session (2.5.1). The session can be used immediately; its frames are sent once the protocol allows.
// The error is [ErrClosed] or [ErrLimit].
func (c *Conn) Begin() (*Session, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing.discarding || c.closing.received || c.closing.dead {
		return nil, ErrClosed
	}
	s := c.newSessionLocked()
	if s == nil {
		return nil, ErrLimit
	}
	s.initiated = true
	s.needBegin = true
	s.markDirtyLocked()
	c.signalWriterLocked(nil)
	return s, nil
}

// NetConn returns the underlying connection, for inspecting addresses and TLS state. The caller must not call Read, Write or
// Close on the result.
func (c *Conn) NetConn() net.Conn { return c.nc }

// Data returns the value stored by SetData.
func (c *Conn) Data() any { return c.data }

// SetData attaches an application value to the connection. Data and SetData are not synchronized, so call SetData
// before Run or in Handler.Opened.
func (c *Conn) SetData(v any) { c.data = v }

// Stats returns a snapshot of the connection's statistics.
func (c *Conn) Stats() Stats {
	c.mu.Lock()
	defer c.mu.Unlock()
	st := c.stats
	st.Queued = c.out.queued
	st.QueuedBytes = c.out.queuedBytes
	c.sessions.addStatsLocked(&st)
	return st
}

// IdleTimeout returns the effective Config.IdleTimeout. A negative value means none.
func (c *Conn) IdleTimeout() time.Duration { return c.cfg.IdleTimeout }
