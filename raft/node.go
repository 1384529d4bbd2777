package raft

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/peerset"
	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/logrepeat"
	"github.com/posthouse/posthouse/storage/tick"
)

// Node runs this process's replicas of all groups in a cluster. A Node is safe for concurrent use.
type Node struct {
	cfg             Config
	self            string // "name/directory ID"
	incarnation     membership.Incarnation
	names           []string // the names of all configured nodes, including this node, sorted
	logger          *slog.Logger
	logLimiter      logrepeat.Limiter // for messages that all groups would log at once
	metrics         *metrics
	ctx             context.Context
	cancel          context.CancelFunc
	excluded        context.Context // canceled once this data directory may never serve again
	setExcluded     context.CancelCauseFunc
	peers           *peerset.Set
	roster          *rosterStore
	unlistedCallers *unlistedCallers
	wg              sync.WaitGroup // the goroutines that Node.start launches
	mux             *stream.Mux    // nil without a listener
	control         *stream.Set    // accepted connections for status polls, and all connections of Node.Cut
	formed          chan struct{}
	wake            chan struct{} // capacity 1; wakes maintainMembership

	incoming atomic.Int64 // estimated bytes of the snapshots that are being received

	openMu sync.Mutex // serializes Group and Close
	// A lock for writes to the journal (the node's durable membership state). The lock is a channel with capacity 1, because in
	// tests with simulated time, the clock does not advance while a goroutine waits for a mutex.
	journaling chan struct{}
	journal    *journal.Journal

	mu         sync.Mutex
	rec        journal.Record                     // the journal's last synced record
	observed   map[string]membership.Observations // by peer directory, its reported terms and commit indexes (rollback.go)
	groups     map[uint32]*Group
	problem    string   // why this node cannot join the cluster, as last logged
	unlisted   bool     // the cluster exists, but has not added this node yet
	rolledBack bool     // a peer has reported that this directory is an old copy
	stalls     []Stall  // stuck work that this node reports to its peers
	routers    []string // members whose router port this node can reach
	closed     bool
	done       chan struct{} // closed when Close has finished
}

// Open starts a Node, which listens, contacts its peers and, if the data directory is empty, forms or joins the cluster. Open
// does not wait for a quorum. There is no bootstrap command: a cluster forms when all configured peers are in contact and none
// has been in a cluster before.
func Open(cfg Config) (*Node, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	n, err := newNode(cfg.withDefaults())
	if err != nil {
		return nil, err
	}
	if err := n.open(); err != nil {
		n.cancel()
		return nil, err
	}
	return n, nil
}

// newNode returns a Node that has read its journal and has not started.
func newNode(cfg Config) (*Node, error) {
	id := cfg.Store.Identity()
	j, err := journal.Open(cfg.Store.Log(journal.Group))
	if err != nil {
		return nil, err
	}
	n := &Node{
		cfg:         cfg,
		self:        id.Node + "/" + id.Replica,
		incarnation: membership.Incarnation{Number: id.Epoch, Nonce: rand.Text()},
		logger:      cfg.Logger,
		control:     stream.NewSet(),
		formed:      make(chan struct{}),
		wake:        make(chan struct{}, 1),
		journaling:  make(chan struct{}, 1),
		journal:     j,
		rec:         j.Record(),
		observed:    j.Record().Observed,
		groups:      map[uint32]*Group{},
		done:        make(chan struct{}),
	}
	n.ctx, n.cancel = context.WithCancel(context.Background())
	n.excluded, n.setExcluded = context.WithCancelCause(context.Background())
	n.peers = peerset.New(n.ctx, cfg.liveTimeout(), n.poll)
	n.roster = newRosterStore(n)
	n.unlistedCallers = &unlistedCallers{node: n, opened: time.Now()}
	n.names = membership.Names(membership.SeedRoster(id.Node, cfg.Peers))
	return n, nil
}

func (n *Node) open() (err error) {
	if n.rec.Recovering {
		return ErrRecoveryInterrupted
	}
	if r := n.rec.Roster; len(r.Nodes) > 1 && n.cfg.Listener == nil && n.rec.Excluded == "" {
		return fmt.Errorf("the data directory belongs to a cluster with the members %s, but %w; "+
			"list the members in cluster.nodes", strings.Join(membership.Names(r), ", "), ErrNoAddress)
	}
	if n.rec.Membership.Member() {
		close(n.formed)
	}
	if n.rec.Excluded != "" {
		n.setExcluded(fmt.Errorf("%w: %s", ErrRemoved, n.rec.Excluded))
	}
	if n.metrics, err = newMetrics(n, n.cfg.Registerer); err != nil {
		return err
	}
	n.start()
	return nil
}

func (n *Node) start() {
	n.roster.publish()
	if n.cfg.Listener != nil {
		n.mux = stream.NewMux(n.cfg.Listener, n.cfg.RPCTimeout, n.logger, n.routeAndAdmit)
	}
	n.wg.Go(n.maintainMembership)
	n.wg.Go(n.watchdog)
	n.wg.Go(func() { tick.Every(n.ctx, reportInterval, n.roster.reconcile) })
}

// routeAndAdmit wraps Node.route, which chooses the handler for an incoming connection. It first checks the caller's name with
// Config.VerifyName. If the caller is a member, the returned handler begins by calling Config.Admit, which tells the listener
// that the connection is no longer from an unknown caller.
func (n *Node) routeAndAdmit(c net.Conn, p stream.Preamble) (func(net.Conn), stream.Response) {
	if n.cfg.VerifyName != nil {
		if err := n.cfg.VerifyName(c, membership.NodeOf(p.From)); err != nil {
			// A status poll from a node that this node does not list can reveal that this node's data is empty or outdated; see
			// unlisted_caller.go. Node.respond never sees a refused connection, so call handleCall here. If handleCall finds such
			// a problem, its explanation becomes the reason for the refusal.
			pollsThisNode := p.Kind == stream.KindControl && p.Cluster == n.cfg.Store.Identity().Cluster && p.To == n.Name()
			if errors.Is(err, ErrUnlisted) && pollsThisNode {
				return nil, stream.Refuse(stream.StatusRefused, cmp.Or(n.unlistedCallers.handleCall(p.From, p.Formation), err.Error()))
			}
			return nil, stream.Refuse(stream.StatusRefused, err.Error())
		}
	}
	handler, a := n.route(p)
	if handler == nil || n.cfg.Admit == nil || n.peers.Member(membership.NodeOf(p.From)) == nil {
		return handler, a
	}
	return func(c net.Conn) {
		n.cfg.Admit(c)
		handler(c)
	}, a
}

// Group calls sm.Restore, and starts this node's replica of a group. The ID must be below 0xFFFFFF00, and the group must not be
// open already. The replica runs once the cluster has formed. All nodes must start the same groups. After Close, Group returns
// ErrClosed.
func (n *Node) Group(id uint32, sm StateMachine) (*Group, error) {
	if id >= journal.FirstReservedGroup {
		return nil, fmt.Errorf("open group %d: ids from %d on are reserved", id, uint32(journal.FirstReservedGroup))
	}
	n.openMu.Lock()
	defer n.openMu.Unlock()
	n.mu.Lock()
	closed := n.closed
	open := n.groups[id] != nil
	n.mu.Unlock()
	if closed {
		return nil, ErrClosed
	}
	if open {
		return nil, fmt.Errorf("open group %d: already open", id)
	}
	g, err := newGroup(n, id, sm)
	if err != nil {
		return nil, fmt.Errorf("open group %d: %w", id, err)
	}
	n.mu.Lock()
	n.groups[id] = g
	n.mu.Unlock()
	// If this node is excluded, fail the new group too. A Node.exclude that ran before g was in n.groups has not stopped g.
	if err := context.Cause(n.excluded); err != nil && g.Err() == nil {
		g.fail(err)
	}
	g.start()
	if err := n.form(); err != nil { // a single node without a listener forms its cluster here
		return nil, fmt.Errorf("open group %d: %w", id, err)
	}
	return g, nil
}

// Name returns this node's name.
func (n *Node) Name() string { return membership.NodeOf(n.self) }

// Formed returns a channel that is closed once this node has formed or joined a cluster.
func (n *Node) Formed() <-chan struct{} { return n.formed }

// JoinStatus describes why a node has not yet formed or joined a cluster.
type JoinStatus struct {
	Unlisted       bool     // the cluster exists, and this node waits to be added as a member
	WaitingFor     []string // configured nodes that are unreachable; a new cluster needs all of them
	UnlistedCaller string   // A member of an existing cluster that has contacted this node but is not in Config.Peers, or "".
	Problem        string   // a condition that the operator must fix, or ""
}

// JoinStatus returns what this node is waiting for, or the zero value once Formed is closed. It does not block.
func (n *Node) JoinStatus() (s JoinStatus) {
	if n.record().Membership.Member() {
		return s
	}
	n.mu.Lock()
	s.Unlisted = n.unlisted
	s.Problem = n.problem
	n.mu.Unlock()
	s.UnlistedCaller, _ = n.unlistedCallers.latest()
	peers := n.peers.Members()
	s.Unlisted = s.Unlisted || slices.ContainsFunc(peers, func(p peerset.State) bool { return p.NotAdded })
	for _, p := range peers {
		if !p.Live && !s.Unlisted {
			s.WaitingFor = append(s.WaitingFor, p.Name)
		}
	}
	return s
}

// exclude stops all replicas permanently, even across restarts, and cancels the context that Excluded returns. The reason must
// tell the operator the remedy.
func (n *Node) exclude(reason string) {
	if n.excluded.Err() != nil {
		return
	}
	if err := n.updateRecord(func(r *journal.Record) { r.Excluded = reason }); err != nil {
		n.logger.Error("cannot persist the node's exclusion from the cluster", "error", err)
	}
	n.setExcluded(fmt.Errorf("%w: %s", ErrRemoved, reason))
	for _, g := range n.allGroups() {
		g.remove(reason)
	}
}

// Close hands over leadership where possible, completes all proposals, stops the groups and waits for their goroutines. If ctx
// ends while a write is waiting for disk space, Close returns an error and leaves the data as a crash would. Later calls wait for
// the first call, and return nil.
func (n *Node) Close(ctx context.Context) error {
	n.openMu.Lock()
	n.mu.Lock()
	alreadyClosed := n.closed
	n.closed = true
	n.mu.Unlock()
	n.openMu.Unlock()
	if alreadyClosed {
		<-n.done
		return nil
	}
	defer close(n.done)
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		n.stop(ctx)
	}()
	select {
	case <-stopped:
		return nil
	case <-ctx.Done():
	}
	// ctx has ended, which makes n.stop give up handing over leadership, but n.stop still closes the groups. Keep waiting for
	// that, unless a write is waiting for disk space, which could take forever.
	ticker := time.NewTicker(closeInterval)
	defer ticker.Stop()
	for {
		select {
		case <-stopped:
			return nil
		case <-ticker.C:
			if n.space().Waiting {
				return fmt.Errorf("raft did not stop cleanly because the disk is full: %w", context.Cause(ctx))
			}
		}
	}
}

// closeInterval is how often Close checks for a full disk after its context has ended.
const closeInterval = 50 * time.Millisecond

// stop does the work of Close.
func (n *Node) stop(ctx context.Context) {
	groups := n.allGroups()
	var wg sync.WaitGroup
	for _, g := range groups {
		wg.Go(func() {
			// The checkpoint saves the group's elapsed time by proposing an entry, so it must run while this replica still leads.
			g.clock.checkpoint(ctx)
			g.handOver(ctx)
			g.close()
		})
	}
	wg.Wait()
	n.cancel()
	n.control.Disconnect(ErrClosed)
	if n.mux != nil {
		n.mux.Close()
	} else if n.cfg.Listener != nil {
		_ = n.cfg.Listener.Close()
	}
	n.control.Wait()
	n.wg.Wait()
	n.peers.Wait()
	n.metrics.close()
}

// allGroups returns the open groups, sorted by ID.
func (n *Node) allGroups() []*Group {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.SortedFunc(maps.Values(n.groups), func(a, b *Group) int { return cmp.Compare(a.id, b.id) })
}

// storedGroups returns the number of groups that share this node's disk, and at least 1.
func (n *Node) storedGroups() int {
	return max(len(slices.DeleteFunc(n.allGroups(), (*Group).Dormant)), 1)
}

// groupIDs returns the IDs of the open groups, sorted.
func (n *Node) groupIDs() []uint32 {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.Sorted(maps.Keys(n.groups))
}

func (n *Node) group(id uint32) *Group {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.groups[id]
}

// record returns the journal's current record, which must not be modified.
func (n *Node) record() journal.Record {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.rec
}

// updateRecord changes the journal's record. The change is synced before it becomes visible.
func (n *Node) updateRecord(change func(r *journal.Record)) error {
	n.journaling <- struct{}{}
	defer func() { <-n.journaling }()
	if err := n.journal.Update(change); err != nil {
		return err
	}
	n.mu.Lock()
	n.rec = n.journal.Record()
	n.mu.Unlock()
	return nil
}

// maintainMembership advances cluster formation, adopts a newly committed member list and checks for removed replicas. It runs a
// round whenever a peer's status arrives, and at least every reportInterval.
func (n *Node) maintainMembership() {
	for {
		// Get the channel before the checks, so that a status that arrives during the checks causes another round.
		changed := n.peers.Changed()
		if err := errors.Join(n.form(), n.roster.adoptCommitted()); err != nil {
			n.logger.Error("cannot persist the cluster membership", "error", err)
		}
		for _, g := range n.allGroups() {
			n.checkMember(g)
		}
		select {
		case <-n.ctx.Done():
			return
		case <-changed:
		case <-n.wake: // a local replica has applied a configuration, which may remove that replica
		case <-time.After(tick.Until(reportInterval)):
		}
	}
}

// space returns the disk's current usage.
func (n *Node) space() storage.Space { return n.cfg.Store.Space() }

// fatal calls Config.Fatal and never returns.
func (n *Node) fatal(msg string, err error) {
	n.cfg.Fatal(msg, err)
	select {}
}

// trySend sends v unless the channel is full.
func trySend[T any](ch chan<- T, v T) {
	select {
	case ch <- v:
	default:
	}
}
