package endpoint

import (
	"errors"

	"github.com/posthouse/posthouse/router/amqp"
)

// Errors returned by the methods of Conn, Session, Sender and Tap. None of these errors indicates a protocol violation by the
// peer.
var (
	// ErrClosed means that the link, session or connection has ended or is ending.
	ErrClosed = errors.New("endpoint: link, session or connection is closed")
	// ErrNoCredit means that the link has no credit or its send queue is full. Retry after Handler.Credit.
	ErrNoCredit = errors.New("endpoint: no credit")
	// ErrTooLarge means that the message exceeds the peer's max-message-size for the link.
	ErrTooLarge = errors.New("endpoint: message is larger than the peer's max-message-size")
	// ErrAborted means that a Tap (a read position in a message that is still arriving) is closed, or that the message was
	// aborted.
	ErrAborted = errors.New("endpoint: message is aborted")
	// ErrInvalidTag means that the delivery-tag is longer than 32 bytes.
	ErrInvalidTag = errors.New("endpoint: delivery-tag is longer than 32 bytes")
	// ErrNameInUse means that the session already has a live link with this name and role.
	ErrNameInUse = errors.New("endpoint: link name is in use")
	// ErrLimit means that the connection has no free channel or handle, or already has [MaxTraces] traces.
	ErrLimit = errors.New("endpoint: no free channel, handle or trace slot")
)

// Errors returned by [Conn.Run], wrapped together with their cause.
var (
	// ErrHandshake means that the connection ended before the peer's open, for example because the peer uses another
	// protocol or was too slow.
	ErrHandshake = errors.New("endpoint: handshake failed")
	// ErrAuthentication means that SASL authentication failed.
	ErrAuthentication = errors.New("endpoint: authentication failed")
	// ErrNoMechanism accompanies ErrAuthentication if the server offers no SASL mechanism that fits the credentials.
	ErrNoMechanism = errors.New("peer does not offer")
	// ErrDropped means that the socket closed or failed without a close frame.
	ErrDropped = errors.New("endpoint: connection dropped")
)

// PeerError is returned by [Conn.Run] if the peer closed the connection with an error.
type PeerError struct{ Err *amqp.Error }

func (e *PeerError) Error() string { return "closed by peer: " + e.Err.Error() }

// Unwrap returns the error that the peer sent.
func (e *PeerError) Unwrap() error { return e.Err }

// LocalError is returned by [Conn.Run] if this side closed the connection with an error: after a protocol violation, an
// idle timeout or a call to [Conn.Close].
type LocalError struct{ Err *amqp.Error }

func (e *LocalError) Error() string { return "closed: " + e.Err.Error() }

// Unwrap returns the error that was sent to the peer.
func (e *LocalError) Unwrap() error { return e.Err }
