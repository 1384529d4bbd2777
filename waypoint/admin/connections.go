package admin

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// PathConnection is the path pattern of one connection.
const PathConnection = PathConnections + "/{node}/{number}"

// MaxPageSize is the maximum number of connections or links in a page.
const MaxPageSize = 500

// ConnectionRef identifies a client connection. A node does not reuse a connection number until the node restarts.
type ConnectionRef struct {
	Node   string `json:"-" path:"node" doc:"First part of the connection ID, NODE/NUMBER."`
	Number uint64 `json:"-" path:"number" doc:"Second part of the connection ID, NODE/NUMBER."`
}

// ParseConnectionID parses a connection ID of the form NODE/NUMBER. It fails with [ErrInvalid] if id has another form.
func ParseConnectionID(id string) (ConnectionRef, error) {
	if node, digits, ok := strings.CutLast(id, "/"); ok && node != "" {
		if number, err := strconv.ParseUint(digits, 10, 64); err == nil {
			return ConnectionRef{node, number}, nil
		}
	}
	return ConnectionRef{}, Errorf(ErrInvalid, "invalid connection ID %q: want NODE/NUMBER", id)
}

// ID returns the connection ID, NODE/NUMBER.
func (r ConnectionRef) ID() string { return r.Node + "/" + strconv.FormatUint(r.Number, 10) }

// MinStall is how long a link must have been stalled (with pending work, but without progress) to match the filter
// ListConnectionsRequest.Stalled. Shorter stalls are ignored, because a consumer that is merely slow stalls briefly after each
// message.
const MinStall = 3 * time.Second

// ListConnectionsRequest is the request of Client.Connections.
type ListConnectionsRequest struct {
	User    string `json:"-" query:"user" doc:"List only those of this user."`
	Address string `json:"-" query:"address" doc:"List only those that use this address."`
	Node    string `json:"-" query:"node" doc:"List only those at this node."`
	Stalled bool   `json:"-" query:"stalled" doc:"List only the links that have been stalled for 3 seconds, or their connections."`
	Limit   int    `json:"-" query:"limit" minimum:"1" maximum:"500" doc:"Page size. Default: 500."`
	After   string `json:"-" query:"after" doc:"The value of next from the previous page."`
}

// Connections returns a page of the client connections of all nodes, ordered by node and number. To get the next page, set
// req.After to the result's Next.
func (c *Client) Connections(ctx context.Context, req ListConnectionsRequest) (Connections, error) {
	return call[Connections](ctx, c, http.MethodGet, PathConnections, req)
}

// Connections is a page of connections.
type Connections struct {
	Connections []Connection  `json:"connections" doc:"Ordered by node and number."`
	Next        string        `json:"next,omitempty" doc:"The value of after for the next page, which may be empty."`
	Unreachable []Unreachable `json:"unreachable,omitempty" doc:"Nodes whose connections are missing."`
}

// Unreachable is a node that did not respond.
type Unreachable struct {
	Node  string `json:"node" doc:"Node name."`
	Error string `json:"error" doc:"Why the request to it failed."`
}

// Connection returns one client connection.
func (c *Client) Connection(ctx context.Context, ref ConnectionRef) (Connection, error) {
	return call[Connection](ctx, c, http.MethodGet, PathConnection, ref)
}

// Connection is a client connection.
type Connection struct {
	ID          string    `json:"id" doc:"NODE/NUMBER."`
	Node        string    `json:"node" doc:"The node that the client is connected to."`
	User        string    `json:"user" doc:"Authenticated user."`
	ContainerID string    `json:"containerId" doc:"The client's AMQP container ID."`
	Product     string    `json:"product,omitempty" doc:"The client library, as it names itself."`
	Remote      string    `json:"remote" doc:"The client's network address."`
	TLS         string    `json:"tls,omitempty" doc:"TLS version. Absent without TLS."`
	SASL        string    `json:"sasl,omitempty" doc:"SASL mechanism. Absent without SASL."`
	Credential  string    `json:"credential,omitempty" doc:"The credential used to log in: password ID, certificate SERIAL, or both."`
	Since       time.Time `json:"since" doc:"When the connection opened."`

	IdleTimeout       string `json:"idleTimeout,omitempty" doc:"How long the node lets the client be silent."`
	ClientIdleTimeout string `json:"clientIdleTimeout,omitempty" doc:"How long the client lets the node be silent."`

	Sessions    int     `json:"sessions" doc:"Number of sessions."`
	Links       int     `json:"links" doc:"Number of links."`
	In          Traffic `json:"in" doc:"Traffic from the client."`
	Out         Traffic `json:"out" doc:"Traffic to the client."`
	Queued      int     `json:"queued" doc:"Deliveries waiting to be written to the client."`
	QueuedBytes int64   `json:"queuedBytes" doc:"Their size."`
}

// Traffic counts the traffic in one direction of a connection.
type Traffic struct {
	Frames     uint64 `json:"frames" doc:"Frames since the connection opened."`
	Bytes      uint64 `json:"bytes" doc:"Bytes since the connection opened."`
	Deliveries uint64 `json:"deliveries" doc:"Deliveries since the connection opened."`
	Unsettled  int    `json:"unsettled" doc:"Deliveries that are currently unsettled."`
}

// CloseConnectionRequest is the request of Client.CloseConnection.
type CloseConnectionRequest struct {
	ConnectionRef
	Reason string `json:"-" query:"reason" doc:"The text sent to the client: at most 256 bytes of UTF-8."`
}

// CloseConnection closes a client connection with the error amqp:connection:forced, and returns the connection's last state.
func (c *Client) CloseConnection(ctx context.Context, req CloseConnectionRequest) (Connection, error) {
	return call[Connection](ctx, c, http.MethodDelete, PathConnection, req)
}

// ListLinksRequest is the request of Client.Links.
type ListLinksRequest struct {
	ListConnectionsRequest
	Connection   string `json:"-" query:"connection" doc:"List only the links of this connection, NODE/NUMBER."`
	Subscription string `json:"-" query:"subscription" doc:"List only the links to a durable subscription or queue with this name."`
}

// Links returns a page of the client links of all nodes, ordered by connection. To get the next page, set req.After to the
// result's Next.
func (c *Client) Links(ctx context.Context, req ListLinksRequest) (Links, error) {
	return call[Links](ctx, c, http.MethodGet, PathLinks, req)
}

// Links is a page of links.
type Links struct {
	Links       []Link        `json:"links" doc:"Ordered by connection."`
	Next        string        `json:"next,omitempty" doc:"The value of after for the next page, which may be empty."`
	Unreachable []Unreachable `json:"unreachable,omitempty" doc:"Nodes whose links are missing."`
}

// Values of Link.Role.
const (
	Publisher  = "publisher"
	Subscriber = "subscriber"
)

// Link is a client link.
type Link struct {
	Connection   string    `json:"connection" doc:"Connection ID."`
	ContainerID  string    `json:"containerId" doc:"The client's AMQP container ID."`
	Session      uint16    `json:"session" doc:"The node's channel number for the session."`
	Handle       uint32    `json:"handle" doc:"The node's handle for the link."`
	Name         string    `json:"name" doc:"Link name."`
	User         string    `json:"user" doc:"Authenticated user."`
	Role         string    `json:"role" enum:"publisher,subscriber" doc:"The client's role."`
	Address      string    `json:"address" doc:"Empty for an anonymous link, whose messages name their addresses."`
	Subscription string    `json:"subscription,omitempty" doc:"The durable subscription that it is attached to."`
	Attaching    bool      `json:"attaching,omitempty" doc:"The node has not yet responded to the attach."`
	Since        time.Time `json:"since" doc:"When the link attached."`

	SndSettleMode string `json:"sndSettleMode" enum:"unsettled,settled,mixed" doc:"The sender's settlement mode."`
	RcvSettleMode string `json:"rcvSettleMode" enum:"first,second" doc:"The receiver's settlement mode."`

	Credit     uint32 `json:"credit" doc:"Deliveries that the sender may still start."`
	Withheld   uint32 `json:"withheld,omitempty" doc:"Publisher credit withheld because disk or memory is low."`
	Window     uint32 `json:"window" doc:"Transfers that the session window still allows."`
	Queued     int    `json:"queued,omitempty" doc:"Deliveries waiting to be written to the client."`
	Waiting    int    `json:"waiting,omitempty" doc:"Messages waiting for credit or, on a publisher link, for storage."`
	Backlog    uint64 `json:"backlog,omitempty" doc:"Backlog of the durable subscription."`
	Available  uint32 `json:"available,omitempty" doc:"Messages that the publisher reports as waiting for credit."`
	Unsettled  int    `json:"unsettled" doc:"Deliveries that are currently unsettled."`
	Deliveries uint64 `json:"deliveries" doc:"Deliveries since the link attached."`
	Dropped    uint64 `json:"dropped,omitempty" doc:"Messages dropped because too many were waiting, or they waited too long."`

	Stalled *LinkStall `json:"stalled,omitempty" doc:"Present while the link has work and makes no progress."`
}

// LinkStall describes a link that has pending work but makes no progress.
type LinkStall struct {
	Since  time.Time `json:"since" doc:"When the stall began."`
	Reason string    `json:"reason" doc:"The reason in words."`
}

// TraceRequest is the request of Client.TraceConnection.
type TraceRequest struct {
	ConnectionRef
	Payload int `json:"-" query:"payload" minimum:"0" maximum:"4096" doc:"Number of leading payload bytes to include."`
}

// TraceConnection streams the frames of a client connection until ctx is done or the stream is closed.
func (c *Client) TraceConnection(ctx context.Context, req TraceRequest) (*FrameStream, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	if c.Timeout != 0 {
		defer time.AfterFunc(c.Timeout, func() { cancel(context.DeadlineExceeded) }).Stop()
	}
	body, err := c.send(ctx, http.MethodGet, PathConnection+"/trace", req)
	if err != nil {
		cancel(nil)
		return nil, err
	}
	return &FrameStream{body, json.NewDecoder(body), cancel}, nil
}

// FrameStream is a running trace of a connection. The caller must close the stream.
type FrameStream struct {
	body    io.Closer
	decoder *json.Decoder
	cancel  context.CancelCauseFunc
}

// Next waits for the next record. When the traced connection closes, the last record has Ended set, and Next then
// returns io.EOF. If the node cannot continue the trace, Next returns the reason as an error.
func (s *FrameStream) Next() (Frame, error) {
	var f Frame
	if err := s.decoder.Decode(&f); err != nil || f.Error == "" {
		return f, err
	}
	return f, errors.New(f.Error)
}

// Close ends the trace.
func (s *FrameStream) Close() error {
	s.cancel(nil)
	return s.body.Close()
}

// Frame is one record of a trace: an AMQP frame, a count of dropped frames, or the end of the trace.
type Frame struct {
	Time         time.Time       `json:"time" doc:"When the node read or wrote the frame."`
	From         string          `json:"from,omitempty" enum:"client,node" doc:"The frame's sender."`
	Channel      uint16          `json:"channel" doc:"Channel number."`
	Size         int             `json:"size,omitempty" doc:"Size of the whole frame."`
	Performative string          `json:"performative,omitempty" doc:"Absent if the record is not a frame."`
	Fields       json.RawMessage `json:"fields,omitempty" doc:"Its fields, named as in the AMQP specification."`
	Text         string          `json:"text,omitempty" doc:"The performative and its fields as one line."`
	Payload      int             `json:"payload,omitempty" doc:"Size of the payload."`
	PayloadHead  string          `json:"payloadHead,omitempty" doc:"The leading payload bytes, in hexadecimal."`
	Dropped      uint64          `json:"dropped,omitempty" doc:"Frames omitted before this record: the trace was too slow."`

	Ended string `json:"ended,omitempty" doc:"Set in the last record if the connection has closed."`
	Error string `json:"error,omitempty" doc:"Set in the last record if the trace has failed."`
}
