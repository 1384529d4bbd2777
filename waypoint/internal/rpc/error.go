package rpc

import (
	"errors"
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Reasons for the end of a session or the failure of a call.
var (
	ErrNoRoute    = errors.New("no route to node")
	ErrMoved      = errors.New("leader changed")
	ErrTimeout    = errors.New("session timed out")
	ErrPacketLost = errors.New("packet lost")
	ErrReset      = errors.New("session reset by peer")
	ErrMalformed  = errors.New("malformed packet")
	ErrStaleTerm  = errors.New("leader has a stale term")
	ErrReplaced   = errors.New("session replaced by a newer one")
	ErrClosed     = errors.New("closed")
	ErrNoLeader   = errors.New("no known leader")
)

// Error is the permanent failure of a request. Retrying does not help.
type Error struct {
	Condition   string // AMQP error condition
	Description string
	Info        map[string]string
}

func (e *Error) Error() string {
	if e.Description == "" {
		return e.Condition
	}
	return e.Condition + ": " + e.Description
}

// Errorf returns an Error with the given AMQP condition and a formatted description.
func Errorf[S ~string](condition S, format string, args ...any) *Error {
	return &Error{Condition: string(condition), Description: fmt.Sprintf(format, args...)}
}

// Proto returns the wire form of e.
func (e *Error) Proto() *pb.RequestError {
	return &pb.RequestError{Condition: e.Condition, Description: strings.ToValidUTF8(e.Description, "\uFFFD"), Info: e.Info}
}

// ErrorFromProto is the inverse of Error.Proto.
func ErrorFromProto(p *pb.RequestError) *Error {
	return &Error{Condition: p.GetCondition(), Description: p.GetDescription(), Info: p.GetInfo()}
}

// NotLeaderError reports that the called node does not lead the group. The request had no effect.
type NotLeaderError struct {
	Leader string // the node to try next, or empty if unknown
}

func (e *NotLeaderError) Error() string {
	if e.Leader == "" {
		return "not the leader"
	}
	return "not the leader; try " + e.Leader
}

// UnavailableError is a temporary failure of the called node. The request may have had an effect, and can be retried.
type UnavailableError struct {
	Text string
}

func (e *UnavailableError) Error() string { return e.Text }

// InfoReplaces is a key of Error.Info. Meta sets it when refusing a pb.OpenRequest (a request to attach a link) because a
// subscription of that name exists at another address. The value is that address. The router checks the user's permission for
// that address, and then repeats the request with the address in MayReplace.
const InfoReplaces = "replaces"

// InfoDisplaces is a key of Error.Info. A client may give up on an attach and reconnect, and the delayed pb.OpenRequest of the
// abandoned attach must not end the client's new link. So meta refuses a request that would take an exclusive subscription over
// from another link, and sets this key to a value that identifies that link. The router checks that the requesting client is
// still connected, and then repeats the request with the value in MayDisplace. The router knows the key as store.InfoDisplaces.
const InfoDisplaces = "displaces"

// InfoLowers is a key of Error.Info. When a pb.OpenRequest is refused because it would lower a subscription's limits, the value
// describes these limits. AMQP clients see this entry.
const InfoLowers = "lowers"

// CondKept is the condition with which meta answers a pb.RemoveRequest if the closing of a link has not removed the subscription.
const CondKept = "posthouse:kept"

// CondNoSubscription is the condition with which meta refuses a link that is to be an ordinary receiver in spite of its durable
// source. The router knows it as store.CondNoSubscription.
const CondNoSubscription = "posthouse:no-subscription"
