package endpoint

import (
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// loginResult identifies the peer. The reader sets the fields during the handshake, after which they never change.
type loginResult struct {
	identity  string
	mechanism string // the SASL mechanism
}

// openState tracks the exchange of open frames (2.4.1). It is guarded by Conn.mu.
type openState struct {
	local    *amqp.Open
	remote   *amqp.Open // nil until received
	deferred bool       // a server's open waits until Handler.Opened has returned
	refused  bool       // a server closed the connection before Handler.Opened had returned
	sent     bool
}

// extendLocked adds properties and offered capabilities to the local open.
func (o *openState) extendLocked(properties map[amqp.Symbol]any, offered []amqp.Symbol) {
	all := map[amqp.Symbol]any{} // copy, because other connections may share Config.Properties
	maps.Copy(all, o.local.Properties)
	maps.Copy(all, properties)
	o.local.Properties = all
	o.local.OfferedCapabilities = slices.Concat(o.local.OfferedCapabilities, offered)
}

// peerLimits holds the limits and the heartbeat interval that follow from the peer's open. It is guarded by Conn.mu.
type peerLimits struct {
	maxFrameSize      uint32 // limit for outgoing frames
	maxAttachSize     uint32 // separate limit for outgoing attach frames, which cannot be split
	channelMax        uint16 // highest usable local channel
	heartbeatInterval time.Duration
}

// ExtendOpen adds properties and offered capabilities to a server's open. It must be called from Handler.Opened, before
// Close.
func (c *Conn) ExtendOpen(properties map[amqp.Symbol]any, offered ...amqp.Symbol) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.opening.extendLocked(properties, offered)
}

// Remote returns the peer's open, or nil if the open has not arrived. The caller must not modify the result.
func (c *Conn) Remote() *amqp.Open {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.opening.remote
}

// Identity returns the identity established by Config.Authenticate. It must not be called before the first Handler
// call.
func (c *Conn) Identity() string { return c.login.identity }

// Mechanism returns the SASL mechanism in use, or "" if SASL was skipped. It must not be called before the first
// Handler call.
func (c *Conn) Mechanism() string { return c.login.mechanism }
