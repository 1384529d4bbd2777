package endpoint

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/queue"
)

// A Conn is an AMQP connection (2.4). Create one with [Accept] or [Client], then call [Conn.Run].
type Conn struct {
	socket   net.Conn // as passed to Accept or Client
	nc       net.Conn // socket, or the TLS layer that negotiate put on top of it
	cfg      Config
	h        Handler
	isClient bool

	// Owned by the reader goroutine.
	rd            reader
	batch         Batch
	identity      string // set during the handshake, then immutable
	saslMechanism string // set during the handshake, then immutable
	data          any

	stop       chan struct{} // closed to end all waits, once the connection is closing or dead
	interrupt  chan struct{} // wakes a paused reader to dispatch events
	wake       chan struct{} // wakes the idle writer
	writerDone chan struct{}

	buffers atomic.Pointer[account.Account] // see LimitBuffers; may be nil

	mu sync.Mutex
	// The remaining fields are guarded by mu.

	events        []event
	open          *amqp.Open // the local open
	remote        *amqp.Open // nil until received
	openDeferred  bool       // a server's open waits until Handler.Opened has returned
	refused       bool       // a server has closed the connection while its open was deferred
	openSent      bool
	needClose     bool
	closeSent     bool
	omitClose     bool // see OmitClose
	closeRcvd     bool
	closeWait     closeWait
	endHolds      int         // unreleased Session.HoldEnd calls, over all sessions
	discarding    bool        // closing: all incoming frames except close are discarded
	closeErr      *amqp.Error // sent in the close frame
	localErr      *amqp.Error // the peer's protocol violation, or the argument of Close
	peerErr       *amqp.Error
	dead          bool // the socket has failed or is closed; nothing more is written
	ioErr         error
	stopped       bool
	closeDeadline time.Time // set together with needClose

	closedLocally bool // Close or Abort was called

	maxFrameSize      uint32 // limit for outgoing frames
	maxAttachSize     uint32 // limit for outgoing attach frames, which cannot be split
	channelMax        uint16 // highest usable local channel
	heartbeatInterval time.Duration
	byRemoteChannel   []*Session
	byLocalChannel    []*Session
	links             int
	refusedLinks      int   // links refused by refuseLocked that the peer has not detached; included in links
	attachBytes       int64 // see Config.MaxAttachBytes

	account   *account.Account // see SetAccount; may be nil
	held      holding
	peakLinks int

	encoded      *Message             // frames that Send has encoded (sender_encode.go); nil if there are none
	dirty        queue.FIFO[*Session] // sessions with frames to write
	ready        readyQueue
	unblocked    []streamSource // stream sources, possibly of other connections, to resume once mu is released
	parked       bool           // the writer is waiting on wake
	frugalWriter bool           // see writer.frugal
	wakeDeferred bool           // a Batch will wake the writer

	outRecords       int // outDelivery records in use
	recordBytesDelta int // change in delivery record memory not yet applied to the Budget
	freeIn           freeList[inDelivery]
	freeOut          freeList[outDelivery]
	freePrefixes     freeList[Message]

	queued      int
	queuedBytes int64
	stats       Stats

	progress writeProgress
	probe    connProbe

	stallReportedAt time.Time // when the reader last woke as stalled; guarded by waitList.mu

	traces atomic.Pointer[[]*Trace] // nil if there are none; replaced under mu, read without it
}

// Stats holds the counters and gauges of a connection.
type Stats struct {
	FramesIn, FramesOut       uint64
	BytesIn, BytesOut         uint64
	DeliveriesIn              uint64 // completely received
	DeliveriesOut             uint64 // completely written
	Refused                   uint64 // deliveries refused because the Budget was exhausted
	Writes                    uint64 // socket calls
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
		stop:          make(chan struct{}),
		interrupt:     make(chan struct{}, 1),
		wake:          make(chan struct{}, 1),
		writerDone:    make(chan struct{}),
		openDeferred:  !isClient,
		maxFrameSize:  amqp.MinMaxFrameSize, // 2.4.1: until the peer's open raises it
		maxAttachSize: amqp.MinMaxFrameSize,
		open: &amqp.Open{
			ContainerID:         cfg.ContainerID,
			Hostname:            cfg.Hostname,
			MaxFrameSize:        cfg.MaxFrameSize,
			ChannelMax:          cfg.ChannelMax,
			OfferedCapabilities: cfg.OfferedCapabilities,
			Properties:          cfg.Properties,
		},
		channelMax: cfg.ChannelMax,
	}
	if cfg.IdleTimeout > 0 {
		// 2.4.5: advertise half the actual threshold.
		c.open.IdleTimeOut = uint32(min(cfg.IdleTimeout/(2*time.Millisecond), 1<<32-1))
	}
	c.rd.c = c
	return c
}

// Run performs the handshake, serves the connection until it ends, and closes the socket. It calls the Handler on the
// calling goroutine and must be called exactly once. When ctx is done, the connection is closed with
// amqp:connection:forced, or with the cause of ctx if that is an [*amqp.Error].
//
// Run returns nil if either side closed the connection without an error. Otherwise it returns a [*PeerError], a
// [*LocalError], or an error wrapping [ErrHandshake], [ErrAuthentication] or [ErrDropped].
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

// finish releases the connection's resources, dispatches the remaining events and returns Run's result.
func (c *Conn) finish() error {
	c.mu.Lock()
	c.dead = true
	if c.encoded != nil {
		c.encoded.Release()
		c.encoded = nil
	}
	c.progress.stopLocked()
	c.stopLocked()
	c.loseSessionsLocked(nil)
	c.refundAllLocked()
	c.byRemoteChannel = nil
	c.byLocalChannel = nil
	c.links = 0
	c.endTracesLocked()
	c.flushRecordChargeLocked()
	c.takeEventsLocked()
	err := c.runErrorLocked()
	unblocked := c.takeUnblockedLocked()
	c.mu.Unlock()
	resumeSources(unblocked)
	c.handleEvents()
	c.batch.Flush()
	return err
}

func (c *Conn) runErrorLocked() error {
	switch {
	case c.localErr != nil:
		return &LocalError{c.localErr}
	case c.peerErr != nil:
		return &PeerError{c.peerErr}
	case c.closeRcvd || c.closeSent:
		return nil
	case c.remote == nil:
		return fmt.Errorf("%w: %w", ErrHandshake, c.ioErr)
	}
	return fmt.Errorf("%w: %w", ErrDropped, c.ioErr)
}

// Close starts an orderly close, sending err to the peer if it is not nil. Earlier settlements are still sent, but
// unwritten deliveries are lost. Close does not block: Run returns when the peer has responded, or after
// Config.CloseTimeout. Further calls do nothing.
//
// A server refuses a connection by calling Close before Handler.Opened returns. Its open then has
// [PropEstablishmentFailed].
func (c *Conn) Close(err *amqp.Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closedLocally = true
	c.closeLocked(err)
}

// closeLocked starts a locally initiated close.
func (c *Conn) closeLocked(err *amqp.Error) {
	if c.needClose || c.closeSent || c.dead {
		return
	}
	c.needClose = true
	c.closeErr = err
	c.localErr = err
	c.discarding = true
	c.refused = c.openDeferred
	c.openDeferred = false // an open must precede the close
	c.closeDeadline = time.Now().Add(c.cfg.CloseTimeout)
	_ = c.nc.SetDeadline(c.closeDeadline)
	c.stopLocked()
	c.signalWriterLocked(nil)
}

// Abort closes the socket without sending a close frame. Run returns shortly afterwards.
func (c *Conn) Abort() {
	c.mu.Lock()
	c.closedLocally = true
	c.markDeadLocked(net.ErrClosed)
	c.mu.Unlock()
	_ = c.socket.Close()
}

// markDeadLocked records that the socket is unusable and wakes all waiters.
func (c *Conn) markDeadLocked(err error) {
	if c.dead {
		return
	}
	c.dead = true
	if c.ioErr == nil {
		c.ioErr = err
	}
	c.stopLocked()
	c.wakeLocked()
}

func (c *Conn) stopLocked() {
	if !c.stopped {
		c.stopped = true
		close(c.stop)
	}
}

// Begin starts a session (2.5.1). The session can be used immediately; its frames are sent once the protocol allows.
// The error is [ErrClosed] or [ErrLimit].
func (c *Conn) Begin() (*Session, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.discarding || c.closeRcvd || c.dead {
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

// ExtendOpen adds properties and offered capabilities to a server's open. It must be called from Handler.Opened, before
// Close.
func (c *Conn) ExtendOpen(properties map[amqp.Symbol]any, offered ...amqp.Symbol) {
	c.mu.Lock()
	defer c.mu.Unlock()
	all := map[amqp.Symbol]any{} // Config.Properties may be shared
	maps.Copy(all, c.open.Properties)
	maps.Copy(all, properties)
	c.open.Properties, c.open.OfferedCapabilities = all, slices.Concat(c.open.OfferedCapabilities, offered)
}

// Remote returns the peer's open, or nil if it has not arrived. The caller must not modify it.
func (c *Conn) Remote() *amqp.Open {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.remote
}

// Identity returns the identity established by Config.Authenticate. It must not be called before the first Handler
// call.
func (c *Conn) Identity() string { return c.identity }

// Mechanism returns the SASL mechanism in use, or "" if SASL was skipped. It must not be called before the first
// Handler call.
func (c *Conn) Mechanism() string { return c.saslMechanism }

// NetConn returns the underlying connection, for its addresses and TLS state. The caller must not read, write or close
// it.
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
	st.Queued = c.queued
	st.QueuedBytes = c.queuedBytes
	st.Links = c.links
	for _, s := range c.byLocalChannel {
		if s != nil {
			st.Sessions++
			st.UnsettledIn += s.inUnsettled.len()
			st.UnsettledOut += s.outUnsettled.len()
		}
	}
	return st
}

// IdleTimeout returns the effective Config.IdleTimeout. A negative value means none.
func (c *Conn) IdleTimeout() time.Duration { return c.cfg.IdleTimeout }
