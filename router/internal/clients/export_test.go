package clients

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// This file exposes internal state to the tests of this package that drive whole routers.

const (
	CapabilityShared         = capabilityShared
	CapabilityTemporaryQueue = capabilityTemporaryQueue
	CapabilityTemporaryTopic = capabilityTemporaryTopic
	CloseExisting            = closeExisting
	DoubtEvery               = countFailureEvery
	ExpirySpread             = expirySpread
	InfoEnforcement          = infoEnforcement
	MaxDrainGap              = maxDrainGap
	MaxReplyGrace            = maxReplyGrace
	PersistedPolicyWait      = persistedPolicyWait
	PropEnforcementPolicy    = propEnforcementPolicy
	QuorumAddress            = quorumAddress
)

var (
	DirectSource = directSource
	DirectTarget = directTarget
)

// Freeze makes the router conclude that it has just been frozen for a minute.
func (t TestingServer) Freeze() {
	t.srv.staleDetector.last.Store(&staleCheck{at: time.Now().Add(-time.Minute)})
}

// IsStopping reports whether new connections are refused for good.
func (t TestingServer) IsStopping() bool {
	t.srv.drainer.mu.Lock()
	defer t.srv.drainer.mu.Unlock()
	return t.srv.drainer.stopping
}

// StopAtOnce closes all connections as at shutdown, without time to finish their work.
func (t TestingServer) StopAtOnce() { <-t.srv.drainer.stop(context.Background(), 0) }

// Sockets returns the number of accepted connections, including those that have not opened.
func (t TestingServer) Sockets() int {
	_, n := t.srv.drainer.state()
	return n
}

func (t TestingServer) QueueLinks() int  { return len(t.srv.queueLinks.List()) }
func (t TestingServer) QuorumLinks() int { return len(t.srv.quorum.links.List()) }

// TestingConn gives tests access to a client's connection.
type TestingConn struct{ entry *connectionEntry }

// FirstConn returns the oldest open connection.
func (t TestingServer) FirstConn() TestingConn { return TestingConn{t.srv.connections.from(0)[0]} }

func (c TestingConn) User() string        { return naming.UserOf(c.entry.conn) }
func (c TestingConn) IsDraining() bool    { return c.entry.client.work.isDraining() }
func (c TestingConn) IsClosing() bool     { return c.entry.client.work.stage.Load() == stageClosing }
func (c TestingConn) AwaitsReplies() bool { return c.entry.client.work.calls.AwaitsReplies() }
func (c TestingConn) Lock()               { c.entry.client.mu.Lock() }
func (c TestingConn) Unlock()             { c.entry.client.mu.Unlock() }

// LinkOf returns the link of a durable subscriber.
func LinkOf(c store.Consumer) *endpoint.Sender { return c.(*durableLink).link }

// Describe adds the state of a durable subscriber to i.
func Describe(c store.Consumer, i *LinkInfo) { c.(*durableLink).describe(i) }
