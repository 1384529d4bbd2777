package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage"
)

const (
	commitTimeout  = 200 * time.Millisecond // longest delay until an idle follower learns of a commit
	reportInterval = 200 * time.Millisecond // how often nodes exchange status
	maxProposals   = 1024                   // commands per group, queued or in flight
)

// Config configures a Node. Store and Fatal are required, and so is Listener if there are peers. Any other field that is zero
// takes its default.
type Config struct {
	// Store is the open data directory, whose identity names the node and the cluster. The caller closes Store after closing the
	// Node.
	Store *storage.Store

	// Peers lists the nodes that form a new cluster, and during formation must be the same on all these nodes. Peers may omit
	// this node. If no other node is listed, a single-node cluster forms. That happens at once without a Listener, and otherwise
	// after a few seconds in which no member of an existing cluster has polled this node.
	//
	// After formation the Roster (the replicated member list) decides who is a member. Peers then only provides addresses (see
	// Node.Roster), and further nodes to ask for a newer Roster.
	Peers []Peer
	// Replicas is the number of members that store each group other than group 0: 3, 5, or 0 for all members. The setting applies
	// to a new or restored cluster, and must be the same on all nodes that form the cluster. To change the number later, use
	// RosterChange.Replicas.
	Replicas int
	// Shards is the highest ID of the groups that this node opens, or 0 if not known in advance. The node does not form or join a
	// cluster with nodes that have a different value.
	Shards uint32
	// Zone names this node's failure domain (the nodes that may fail together), or is "". The replicas of a group are placed in
	// distinct zones.
	Zone string
	// CrashingUntil is set if this node has crashed repeatedly. Until that time, Report.CaughtUp is false for its replicas.
	CrashingUntil time.Time

	// Listener accepts connections from other nodes, and may be a TLS listener. Node.Close closes Listener.
	Listener net.Listener
	// VerifyName, if not nil, returns an error unless the peer of an accepted connection is entitled to the node name that the
	// peer claims. Without VerifyName, a removed node could pose as a member. See also ErrUnlisted.
	VerifyName func(c net.Conn, node string) error
	// Admit, if not nil, is called for each accepted connection that comes from a member and begins with a valid handshake. Until
	// that call, the connection may be from anyone, so Listener should limit how many such connections are open.
	Admit func(net.Conn)
	// Authenticated means that incoming connections prove the caller's node name (see VerifyName), so that their requests can be
	// trusted. If the cluster was recovered without this node, a status request from the recovered cluster is then enough to
	// fence this node. Otherwise this node must first confirm the request by polling the sender, which it may be unable to reach.
	Authenticated bool
	// Dial connects to the node with the given Name and Address, which need not be a member. The default uses TCP.
	Dial func(ctx context.Context, to Peer) (net.Conn, error)

	// Clock returns this node's wall-clock time. The default is time.Now. Timeouts do not use Clock.
	Clock func() time.Time
	// ClockJumpDelay is how long a jump of the quorum's wall clock must last to take effect. Default: 5 minutes.
	ClockJumpDelay time.Duration

	Logger     *slog.Logger          // default: no logging
	Registerer prometheus.Registerer // default: no metrics

	// Fatal must end the process. It is called when the disk hangs for longer than HangLimit, or when the data on disk is
	// inconsistent. Fatal must not call the Node. If Fatal returns, the calling goroutine blocks forever.
	Fatal func(msg string, err error)

	HeartbeatTimeout time.Duration // also the election and leader lease timeout; default 600 ms
	RPCTimeout       time.Duration // default 3 s

	MaxInFlight      int // commands per group submitted to Raft and not completed; default 2
	MaxProposalBytes int // bytes per group, queued or in flight; default 8 MiB

	// The next four fields control log truncation. On a small disk volume, Group.logLimits lowers all but TrailingMax.
	SnapshotBytes int64  // log growth that triggers a snapshot; default 64 MiB
	TrailingBytes int64  // log kept behind the latest snapshot, for lagging followers; default 64 MiB
	TrailingMin   uint64 // minimum entries kept behind the latest snapshot; default 64
	TrailingMax   uint64 // maximum entries kept behind the latest snapshot; default 8192

	// TransferRate limits the speed of a snapshot transfer, in bytes per second. The default is 64 MiB. The sender raises the
	// limit by the rate at which the log grows, so that the limit cannot make the transfer slower than the new writes.
	TransferRate int64
	// TransferIdle is the idle timeout after which a snapshot transfer resumes on a new stream. The default is 10 s.
	TransferIdle time.Duration

	// StallLimit is how long a log write or Apply may take before the watchdog disconnects the replica. The default is 1 s. When
	// disks are slow, StallLimit, HangLimit, RPCTimeout and the election timeout are all extended; see slow_disks.go.
	StallLimit time.Duration
	// HangLimit is how long a log write or Apply may make no progress before Fatal is called, unless the operation is waiting for
	// disk space. The default is 10 s.
	HangLimit time.Duration

	// CompareInterval is how often the replicas' states are compared. If zero, only RosterChange.Compare starts a comparison.
	CompareInterval time.Duration

	// NoBalance disables the balancer, which spreads the leaders over the nodes and replaces stalled leaders. A leader still
	// hands over for other reasons, for example when it closes, or so that a snapshot transfer can resume.
	NoBalance       bool
	BalanceInterval time.Duration // how often the balancer runs; default 1 s
	BalanceStable   time.Duration // how long a replica must be live and caught up to be made leader; default 10 s

	// TimeScale divides the defaults of HeartbeatTimeout, RPCTimeout, BalanceInterval and BalanceStable. It is for tests.
	// Zero means 1.
	TimeScale int
}

func (c Config) withDefaults() Config {
	scale := time.Duration(max(c.TimeScale, 1))
	setDefault(&c.HeartbeatTimeout, 600*time.Millisecond/scale)
	setDefault(&c.RPCTimeout, 3*time.Second/scale)
	setDefault(&c.ClockJumpDelay, 5*time.Minute)
	setDefault(&c.MaxInFlight, 2)
	setDefault(&c.MaxProposalBytes, 8<<20)
	setDefault(&c.SnapshotBytes, 64<<20)
	setDefault(&c.TrailingBytes, 64<<20)
	setDefault(&c.TrailingMin, 64)
	setDefault(&c.TrailingMax, 8192)
	setDefault(&c.TransferRate, 64<<20)
	setDefault(&c.TransferIdle, 10*time.Second)
	setDefault(&c.StallLimit, time.Second)
	setDefault(&c.HangLimit, 10*time.Second)
	setDefault(&c.BalanceInterval, time.Second/scale)
	setDefault(&c.BalanceStable, 10*time.Second/scale)
	if c.Clock == nil {
		c.Clock = time.Now
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Dial == nil {
		c.Dial = func(ctx context.Context, to Peer) (net.Conn, error) {
			var d net.Dialer
			return d.DialContext(ctx, "tcp", to.Address)
		}
	}
	return c
}

// heartbeatInterval returns the time between two heartbeats to a follower.
func (c *Config) heartbeatInterval() time.Duration { return c.HeartbeatTimeout / 3 }

func setDefault[T comparable](v *T, d T) { *v = cmp.Or(*v, d) }

// Validate returns an error that names every invalid field. Open calls Validate.
func (c Config) Validate() error {
	c = c.withDefaults()
	var errs []error
	check := func(invalid bool, format string, args ...any) {
		if invalid {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	check(c.Store == nil, "Store is required")
	check(c.Listener == nil && len(c.Peers) > 0, "Listener is required")
	check(c.Fatal == nil, "Fatal is required")
	check(!membership.ValidReplicas(c.Replicas), "Replicas is %d; use 0, 3 or 5", c.Replicas)
	seen := map[string]bool{}
	for _, p := range c.Peers {
		check(!membership.ValidName(p.Name), "Peers: invalid node name %q; use letters, digits, '-', '_' and '.'", p.Name)
		check(seen[p.Name], "Peers: duplicate name %q", p.Name)
		check(p.Address == "", "Peers: %q has no address", p.Name)
		seen[p.Name] = true
	}
	check(c.HeartbeatTimeout < 20*time.Millisecond, "HeartbeatTimeout %v is below 20 ms", c.HeartbeatTimeout)
	check(c.RPCTimeout < c.HeartbeatTimeout, "RPCTimeout %v is below HeartbeatTimeout %v", c.RPCTimeout, c.HeartbeatTimeout)
	check(c.MaxInFlight < 1, "MaxInFlight %d is below 1", c.MaxInFlight)
	check(c.TransferRate < 1, "TransferRate %d is below 1", c.TransferRate)
	check(c.MaxProposalBytes < 1, "MaxProposalBytes %d is below 1", c.MaxProposalBytes)
	check(c.SnapshotBytes < 1 || c.TrailingBytes < 1, "SnapshotBytes and TrailingBytes must be positive")
	check(c.TrailingMax < c.TrailingMin, "TrailingMax %d is below TrailingMin %d", c.TrailingMax, c.TrailingMin)
	check(c.HangLimit < c.StallLimit, "HangLimit %v is below StallLimit %v", c.HangLimit, c.StallLimit)
	return errors.Join(errs...)
}
