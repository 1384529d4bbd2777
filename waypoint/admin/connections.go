package admin

import (
	"encoding/json"
	"time"
)

// Paths of what clients do at the nodes.
const (
	PathConnections = "/v1/connections"
	PathLinks       = "/v1/links"
)

// MaxPageSize is the most that a page of connections or links has.
const MaxPageSize = 500

// Connections is a page of connections.
type Connections struct {
	Connections []Connection  `json:"connections"`
	Next        string        `json:"next,omitempty"`        // `after` of the next page; none: it is the last
	Unreachable []Unreachable `json:"unreachable,omitempty"` // nodes whose connections are missing
}

// Unreachable is a node that could not be asked.
type Unreachable struct {
	Node  string `json:"node"`
	Error string `json:"error"`
}

// Connection is a client's connection.
type Connection struct {
	ID                string    `json:"id"` // NODE/NUMBER
	Node              string    `json:"node"`
	User              string    `json:"user"`
	ContainerID       string    `json:"containerId"`
	Product           string    `json:"product,omitempty"` // as the client says
	Remote            string    `json:"remote"`
	TLS               string    `json:"tls,omitempty"`  // version; none: no TLS
	SASL              string    `json:"sasl,omitempty"` // mechanism; none: no SASL
	Since             time.Time `json:"since"`
	IdleTimeout       string    `json:"idleTimeout,omitempty"`       // how long the client may be silent
	ClientIdleTimeout string    `json:"clientIdleTimeout,omitempty"` // how long the node may be, as the client says
	Sessions          int       `json:"sessions"`
	Links             int       `json:"links"`
	In                Traffic   `json:"in"` // from the client
	Out               Traffic   `json:"out"`
	Queued            int       `json:"queued"` // deliveries that wait to be written to the client
	QueuedBytes       int64     `json:"queuedBytes"`
}

// Traffic is what has gone one way.
type Traffic struct {
	Frames     uint64 `json:"frames"`
	Bytes      uint64 `json:"bytes"`
	Deliveries uint64 `json:"deliveries"`
	Unsettled  int    `json:"unsettled"` // of the deliveries, at present
}

// Links is a page of links.
type Links struct {
	Links       []Link        `json:"links"`
	Next        string        `json:"next,omitempty"`
	Unreachable []Unreachable `json:"unreachable,omitempty"`
}

// Roles of links, as clients see them.
const (
	Publisher  = "publisher"
	Subscriber = "subscriber"
)

// Link is a client's link.
type Link struct {
	Connection   string    `json:"connection"` // its id
	Session      uint16    `json:"session"`    // the node's channel of it
	Handle       uint32    `json:"handle"`     // the node's, in the session
	Name         string    `json:"name"`
	User         string    `json:"user"`
	Role         string    `json:"role"`
	Address      string    `json:"address"` // empty: each message names its own
	Subscription string    `json:"subscription,omitempty"`
	Attaching    bool      `json:"attaching,omitempty"` // the node has not answered its attach
	Since        time.Time `json:"since"`

	SndSettleMode string `json:"sndSettleMode"` // unsettled, settled, mixed
	RcvSettleMode string `json:"rcvSettleMode"` // first, second

	Credit     uint32     `json:"credit"`              // deliveries that the sending side may begin
	Withheld   uint32     `json:"withheld,omitempty"`  // credit that a publisher would have
	Window     uint32     `json:"window"`              // transfers that the session lets through
	Queued     int        `json:"queued,omitempty"`    // deliveries that are not written to the client yet
	Waiting    int        `json:"waiting,omitempty"`   // copies that wait for credit, its own or anybody's who shares the address; of a publisher: messages that wait until they can be kept
	Backlog    uint64     `json:"backlog,omitempty"`   // of the durable subscription
	Available  uint32     `json:"available,omitempty"` // what a publisher says that waits for credit
	Unsettled  int        `json:"unsettled"`
	Deliveries uint64     `json:"deliveries"`
	Dropped    uint64     `json:"dropped,omitempty"` // copies that waited for too long, or were too many
	Stalled    *LinkStall `json:"stalled,omitempty"`
}

// LinkStall is why nothing moves on a link on which something wants to.
type LinkStall struct {
	Since  time.Time `json:"since"`
	Reason string    `json:"why"`
}

// Frame is a line of a trace: a frame, or how the trace has ended.
type Frame struct {
	Time         time.Time       `json:"time"`
	From         string          `json:"from,omitempty"` // client, node
	Channel      uint16          `json:"channel"`
	Size         int             `json:"size,omitempty"` // of the whole frame
	Performative string          `json:"performative,omitempty"`
	Fields       json.RawMessage `json:"fields,omitempty"`      // by their names in the specification
	Text         string          `json:"text,omitempty"`        // both as one line
	Payload      int             `json:"payload,omitempty"`     // bytes
	PayloadHead  string          `json:"payloadHead,omitempty"` // the first of them, in hexadecimal
	Dropped      uint64          `json:"dropped,omitempty"`     // frames before this line that the trace was too slow for

	Ended string `json:"ended,omitempty"` // the connection is over
	Error string `json:"error,omitempty"` // the trace can't go on
}
