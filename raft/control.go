package raft

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"iter"
	"net"
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/peerset"
	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/storage/tick"
)

// This file implements the status exchange, from which a node learns which peers are live, and the state of their replicas.
//
// Every reportInterval, each node polls each peer (see peerset.Set). The node dials a connection, called a control stream, and
// sends its own status, and the peer responds with its status. While neither status changes, the interval is idleReportInterval.
// A message is a 32-bit length followed by JSON, and unknown fields are ignored.
//
// A node trusts responses, not requests. Two data directories can claim the same node name, but only one can respond at the
// peer's address. The exception is an authenticated request from another formation. A formation is one lifetime of the cluster,
// begun by the first start, a recovery or a restore. If that formation has replaced this node's, the request can fence this node,
// which then never serves again from its data directory; see lineage.contacted.
//
// A requester that is not in the Roster (the cluster's member list) gets a brief response, which shows that it has not been added
// yet or was removed. If that requester already belongs to a cluster with this name, it is an unlisted caller; see
// unlisted_caller.go.

// idleReportInterval returns how often two idle nodes exchange status. It is at most half of liveTimeout.
func (c *Config) idleReportInterval() time.Duration {
	return min(c.liveTimeout()/2, 3*reportInterval).Truncate(reportInterval)
}

// liveTimeout returns how long a peer counts as live after its last response.
func (c *Config) liveTimeout() time.Duration { return max(5*reportInterval, 2*c.HeartbeatTimeout) }

// Unreachable returns a line for each member whose last poll has failed, with the member's name and address and the error. The
// lines are sorted.
func (n *Node) Unreachable() (lines []string) {
	for _, p := range n.peers.Members() {
		if p.Err != "" {
			lines = append(lines, fmt.Sprintf("node %s (%s) is unreachable: %s", p.Name, p.Address, p.Err))
		}
	}
	return lines
}

// Refusals returns a line with the reason for each member that responds but cannot take part, keyed by the member's name.
// Examples are a wrong cluster ID, a certificate from another CA, and an old copy of the data directory.
func (n *Node) Refusals() map[string]string {
	lines := map[string]string{}
	for _, p := range n.peers.Members() {
		if p.Refused {
			lines[p.Name] = fmt.Sprintf("node %s (%s) responds, but does not take part: %s", p.Name, p.Address, p.Err)
		}
	}
	return lines
}

// poller is the state of the goroutine that polls one peer.
type poller struct {
	*peerset.Peer

	// Whether the current outage, and a refusal during that outage, have been logged.
	loggedOutage, loggedRefusal bool
}

// poll exchanges status with a peer until the peer leaves the peer set or this node closes. After an error, poll reconnects with
// backoff.
func (n *Node) poll(target *peerset.Peer) {
	p := &poller{Peer: target}
	backoff := reportInterval
	for p.Ctx.Err() == nil {
		err := n.pollOnce(p, func() { backoff = reportInterval })
		if p.Ctx.Err() != nil {
			return
		}
		n.handlePeerError(p, err)
		select {
		case <-p.Ctx.Done():
			return
		case <-p.Wake:
		case <-time.After(backoff):
		}
		backoff = min(2*backoff, time.Second)
	}
}

// pollOnce dials the peer once, and exchanges status on that connection until an error occurs or p.Ctx ends.
func (n *Node) pollOnce(p *poller, onResponse func()) error {
	c, err := n.dialControl(p.Ctx, Peer{Name: p.Name, Address: p.Address})
	if err != nil {
		return err
	}
	defer c.Close()
	defer context.AfterFunc(p.Ctx, func() { _ = c.Close() })()
	var lastRequest, lastResponse *membership.NodeStatus
	for {
		requested, request := time.Now(), n.status()
		s, err := n.exchange(c, request)
		if err != nil {
			return err
		}
		onResponse()
		if err := n.handleStatus(p, s, requested); err != nil {
			return err
		}
		interval := reportInterval
		if request.IdleSince(lastRequest) && s.IdleSince(lastResponse) {
			interval = n.cfg.idleReportInterval()
		}
		lastRequest, lastResponse = request, s
		select {
		case <-p.Ctx.Done():
			return nil
		case <-p.Wake:
		case <-time.After(time.Until(tick.Next(requested, interval))):
		}
	}
}

func (n *Node) dialControl(ctx context.Context, to Peer) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, n.cfg.RPCTimeout)
	defer cancel()
	p := stream.Preamble{Kind: stream.KindControl, From: n.self, To: to.Name}
	if n.excluded.Err() == nil {
		// Send the formation only if this node is neither removed nor fenced. Otherwise the peer would mistake this node for an
		// unlisted caller: a cluster member that is missing from the peer's Roster.
		p.Formation = n.record().Membership.Formation
	}
	return n.dialAddress(ctx, to, p)
}

// exchange sends a request on a control stream, and returns the response.
func (n *Node) exchange(c net.Conn, request *membership.NodeStatus) (*membership.NodeStatus, error) {
	if err := c.SetDeadline(time.Now().Add(n.cfg.RPCTimeout)); err != nil {
		return nil, err
	}
	if err := stream.WriteMessage(c, request); err != nil {
		return nil, fmt.Errorf("send status: %w", err)
	}
	var s membership.NodeStatus
	if err := stream.ReadMessage(c, &s); err != nil {
		return nil, fmt.Errorf("receive status: %w", err)
	}
	return &s, nil
}

// serveControl responds to the status requests on an accepted control stream. from is the data directory that the caller has
// named in the handshake. A request that claims to come from another directory ends the stream.
func (n *Node) serveControl(c net.Conn, from string) {
	st, err := n.control.Add(c, true)
	if err != nil {
		return
	}
	defer st.Close()
	for {
		if err := st.SetDeadline(time.Now().Add(n.cfg.RPCTimeout + 10*reportInterval)); err != nil {
			return
		}
		var request membership.NodeStatus
		if err := stream.ReadMessage(st, &request); err != nil {
			return
		}
		if request.Self != from {
			return
		}
		if err := stream.WriteMessage(st, n.respond(&request)); err != nil {
			return
		}
	}
}

// respond returns the response to a status request.
func (n *Node) respond(request *membership.NodeStatus) *membership.NodeStatus {
	s := n.status()
	from := membership.NodeOf(request.Self)
	self, _ := Roster{Nodes: n.cfg.Peers}.Node(n.Name())
	s.Address = self.Address
	s.Router = self.Router
	roster := n.record().Roster
	// Send the Roster if the requester's version is older, or if the requester belongs to another formation. Versions of
	// different formations are not comparable, and lineage.handlePeerStatus needs the other formation's Roster.
	if request.RosterVersion < roster.Version || request.Membership.Formation != s.Membership.Formation {
		s.Roster = &roster
	}
	s.Disowns = lineage{n}.rejectsFormation(request.Membership)
	if n.peers.Member(from) == nil {
		// The requester is not a member, and gets the brief response. A removed node learns only of its own removal.
		if s.Roster != nil && slices.Contains(roster.Removed, from) {
			s.Roster = &Roster{Version: roster.Version, Removed: []string{from}}
		}
		s.Groups = nil
		s.Stalls = nil
		s.Links = nil
		s.GroupIDs = n.groupIDs()
		if request.Membership.Member() && !request.Excluded {
			// The requester is an unlisted caller: a member of a cluster, but not in this node's Roster. If the call proves that
			// this directory is an old copy, handleCall stops all replicas.
			s.Refused = n.unlistedCallers.handleCall(request.Self, request.Membership.Formation)
		}
	} else if request.Probe {
		// A probe is a request that Assess or OccupiedPeers sends before a recovery or restore, on behalf of a node that is not
		// running. Such a node has no incarnation (the number that identifies one start of a node) to verify, and a probe must
		// have no effect on this node. So skip the checks below.
		return s
	} else if err := n.verifyIncarnation(request.Self, request.Incarnation, request); err != nil {
		s.Refused = err.Error()
	} else if own := s.Membership; own.Member() && request.Membership.Member() && request.Membership.Formation != own.Formation {
		// The requester is in the Roster, but belongs to another formation. If the connection is authenticated, the request can
		// fence this node.
		lineage{n}.contacted(request)
	} else {
		n.pollIfChanged(request)
	}
	return s
}

// pollIfChanged is called with the status s from a peer's request. This node trusts only responses, so it does not record s. But
// if s differs from the peer's last response (hasChanged), this node polls the peer at once instead of at the next interval.
func (n *Node) pollIfChanged(s *membership.NodeStatus) {
	last := n.peers.Get(membership.NodeOf(s.Self)).Last
	if last == nil || hasChanged(last, s) {
		n.peers.PollNow(membership.NodeOf(s.Self))
	}
}

// hasChanged reports whether two statuses of a peer differ in a way that this node must act on.
func hasChanged(last, s *membership.NodeStatus) bool {
	membershipChanged := last.Self != s.Self || last.Membership.State != s.Membership.State || last.RosterVersion != s.RosterVersion
	hasStalled := len(last.Stalls) == 0 && len(s.Stalls) > 0
	return membershipChanged || hasStalled || last.Level != s.Level
}

func (n *Node) status() *membership.NodeStatus {
	sp := n.space()
	s := &membership.NodeStatus{
		Self: n.self, Incarnation: n.incarnation, Names: n.names, Membership: n.record().Membership,
		Free: sp.Free, Total: sp.Total, Level: sp.Level, Stalls: n.ownStalls(), SyncTime: n.syncTime(),
		Features: n.cfg.Store.FeatureLevel(), Links: n.links(), Crashing: n.isCrashing(),
		Excluded: n.excluded.Err() != nil, Zone: n.cfg.Zone, Replicas: n.cfg.Replicas, Shards: n.cfg.Shards,
	}
	s.LowSpace, _ = n.cfg.Store.WarnRange()
	for _, g := range n.allGroups() {
		s.Groups = append(s.Groups, g.report())
		s.Serving = s.Serving || g.Leadership().LeaderNode != ""
	}
	// Read the Roster version only after the loop above has read the groups' terms (Group.report). Otherwise the status could
	// pair a new term with an outdated version, and the leader of that term could wrongly conclude that its own Roster is
	// current; see membership.GroupView.confirmed.
	s.RosterVersion = n.record().Roster.Version
	s.Clock = n.cfg.Clock().UnixMilli()
	return s
}

// handleStatus validates and records a peer's response. requested is the time at which the request was sent.
func (n *Node) handleStatus(p *poller, s *membership.NodeStatus, requested time.Time) error {
	if membership.NodeOf(s.Self) != p.Name {
		return fmt.Errorf("found node %s at the address of %s", membership.NodeOf(s.Self), p.Name)
	}
	// If the peer belongs to another formation, handlePeerStatus may fence this node or move this node to that formation.
	if err := (lineage{n}).handlePeerStatus(s); err != nil {
		return err
	}
	// Adopt the Roster before the early returns below. Even a peer that is not a member may have a newer Roster, and the Roster
	// is how this node learns of its own removal.
	if s.Roster != nil {
		if err := n.roster.adopt(s.Membership.Formation, *s.Roster); err != nil {
			return err
		}
	}
	if !p.Member || p.Ctx.Err() != nil {
		// Either the peer is only a contact (listed in Config.Peers but not in the Roster), or the peer has left the peer set,
		// perhaps because of the Roster that was just adopted.
		return nil
	}
	if s.Refused == membership.ErrRolledBack.Error() {
		n.stopRolledBack()
	}
	if s.Refused != "" {
		return &stream.Refusal{Response: stream.Refuse(stream.StatusRefused, s.Refused)}
	}
	switch err := n.verifyIncarnation(s.Self, s.Incarnation, s); {
	case errors.Is(err, membership.ErrUnverified):
		// The peer has restarted, and cannot be checked for a rollback until all its groups are open.
		return nil
	case err != nil:
		return err
	}
	// The peer is a member, and its data directory was not rolled back to an older copy. Only such a peer is recorded as live.
	n.observe(s)
	for _, gs := range s.Groups {
		if g := n.group(gs.ID); g != nil && gs.Handover.From != "" {
			g.status.recordHandover(gs.Handover)
		}
	}
	n.adoptElapsed(s)
	n.peers.RecordResponse(p.Peer, s, requested)
	if p.loggedOutage {
		n.logger.Info("peer is reachable", "peer", p.Name)
		p.loggedOutage = false
		p.loggedRefusal = false
	}
	return nil
}

func (n *Node) handlePeerError(p *poller, err error) {
	if err == nil {
		return
	}
	n.persistObservations(p.Peer)
	r, refused := errors.AsType[*stream.Refusal](err)
	// refused means that the peer has rejected this node. unfit means that this node rejects the peer's directory, or that the
	// two nodes' TLS settings disagree.
	unfit := errors.Is(err, errOtherFormation) || errors.Is(err, membership.ErrRolledBack) || isTLSMismatch(err)
	isStarting := refused && r.Text == membership.ErrUnverified.Error() // normal while this node opens its groups
	n.peers.RecordError(p.Peer, err, (refused || unfit) && !isStarting)
	if !p.Member || isStarting {
		return
	}
	// Log only the first error of an outage, and the first of a series of refusals. Comparing error texts would not detect
	// repeats, because the texts contain ephemeral ports.
	first := !p.loggedOutage || ((refused || unfit) && !p.loggedRefusal)
	p.loggedOutage = true
	p.loggedRefusal = refused || unfit
	switch {
	case !first:
	case errors.Is(err, ErrNotAdded):
		n.logger.Info("peer does not list this node as a member yet", "peer", p.Name)
	case unfit:
		n.logger.Warn("peer cannot be a member", "peer", p.Name, "error", err)
	case refused:
		n.logger.Warn("peer refused the connection", "peer", p.Name, "error", err)
	default:
		n.logger.Info("peer is unreachable", "peer", p.Name, "error", err)
	}
}

// isTLSMismatch reports whether either side has refused the other's certificate, or the peer has answered without TLS.
func isTLSMismatch(err error) bool {
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err)
	_, isPlain := errors.AsType[tls.RecordHeaderError](err)
	op, _ := errors.AsType[*net.OpError](err)
	isAlert := op != nil && op.Op == "remote error" // crypto/tls does not export the type of a received alert
	return isUntrusted || isPlain || isAlert
}

// stopRolledBack stops all replicas after a peer has reported that this data directory was rolled back to an older copy. The
// replicas of such a directory must not vote.
func (n *Node) stopRolledBack() {
	n.setProblem(membership.ErrRolledBack.Error())
	n.mu.Lock()
	n.rolledBack = true
	n.mu.Unlock()
	for _, g := range n.allGroups() {
		g.remove(membership.ErrRolledBack.Error())
	}
}

// peerReplicas yields the status of each live peer that has a replica of this group, and the status of that replica.
func (g *Group) peerReplicas() iter.Seq2[*membership.NodeStatus, *membership.GroupStatus] {
	return func(yield func(*membership.NodeStatus, *membership.GroupStatus) bool) {
		formation := g.node.record().Membership.Formation
		for _, p := range g.node.peers.Live() {
			gs := p.Last.Group(g.id)
			hasReplica := gs != nil && !gs.Dormant
			sharesFormation := formation == "" || p.Last.Membership.Formation == formation
			if hasReplica && sharesFormation && !yield(p.Last, gs) {
				return
			}
		}
	}
}

func (n *Node) livePeers() map[string]membership.PeerView {
	as := map[string]membership.PeerView{}
	for _, p := range n.peers.Live() {
		as[p.Name] = membership.PeerView{Self: p.Last.Self, Names: p.Last.Names, Shards: p.Last.Shards, Membership: p.Last.Membership}
	}
	return as
}

// dial connects to a member and completes the handshake.
func (n *Node) dial(ctx context.Context, name string, p stream.Preamble) (net.Conn, error) {
	to := n.peers.Member(name)
	if to == nil {
		return nil, fmt.Errorf("dial %s: not a member of the cluster", name)
	}
	return n.dialAddress(ctx, Peer{Name: name, Address: to.Address}, p)
}

func (n *Node) dialAddress(ctx context.Context, to Peer, p stream.Preamble) (net.Conn, error) {
	name := to.Name
	c, err := n.cfg.Dial(ctx, to)
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w", name, err)
	}
	stop := context.AfterFunc(ctx, func() { _ = c.Close() })
	p.Cluster = n.cfg.Store.Identity().Cluster
	p.Incarnation = n.incarnation
	err = n.handshake(c, p)
	if !stop() && err == nil {
		// ctx ended during the handshake, and the connection is being closed.
		err = ctx.Err()
	}
	if err != nil {
		_ = c.Close()
		return nil, fmt.Errorf("dial %s: %w", name, err)
	}
	return c, nil
}

// handshake sends the preamble (the first message on a connection), reads the response and checks the peer's incarnation.
func (n *Node) handshake(c net.Conn, p stream.Preamble) error {
	if err := c.SetDeadline(time.Now().Add(n.cfg.RPCTimeout)); err != nil {
		return err
	}
	text, err := stream.Handshake(c, p)
	if err != nil {
		return err
	}
	if p.Kind != stream.KindControl { // On a control stream, handleStatus checks the incarnation instead.
		o, err := stream.ParseIncarnation(text)
		if err != nil {
			return err
		}
		if err := n.verifyIncarnation(membership.DirectoryOf(p.To), o, nil); err != nil {
			return err
		}
	}
	return c.SetDeadline(time.Time{})
}

// route returns the handler for an accepted connection, or nil and a refusal.
func (n *Node) route(p stream.Preamble) (func(net.Conn), stream.Response) {
	if cluster := n.cfg.Store.Identity().Cluster; p.Cluster != cluster {
		return nil, stream.Refuse(stream.StatusWrongCluster, fmt.Sprintf("this node belongs to cluster %q", cluster))
	}
	// Nodes that are not members yet, or that belong to another formation, also need this node's status. So control streams skip
	// the checks below, which apply only to the streams of a group.
	if p.Kind == stream.KindControl {
		if p.To != n.Name() {
			return nil, stream.Refuse(stream.StatusRefused, fmt.Sprintf("this node is %q", n.Name()))
		}
		return func(c net.Conn) { n.serveControl(c, p.From) }, stream.Response{Text: n.incarnation.String()}
	}
	from := n.peers.Member(membership.NodeOf(p.From))
	if from == nil {
		return nil, stream.Refuse(stream.StatusRefused, fmt.Sprintf("%q is not in this node's member list", membership.NodeOf(p.From)))
	}
	// A restarted peer is refused until its status has shown that the data directory was not rolled back.
	if err := n.verifyIncarnation(membership.DirectoryOf(p.From), p.Incarnation, nil); err != nil {
		return nil, stream.Refuse(stream.StatusRefused, err.Error())
	}
	if m := n.record().Membership; !m.Member() || p.Formation != m.Formation {
		return nil, stream.Refuse(stream.StatusWrongCluster,
			"this node has not joined a cluster, or belongs to another cluster with the same name")
	}
	g := n.group(p.Group)
	if g == nil {
		return nil, stream.Refuse(stream.StatusNoGroup, fmt.Sprintf("group %d is not open on this node", p.Group))
	}
	handler, response := g.route(p)
	if handler == nil {
		return nil, response
	}
	return func(c net.Conn) {
		defer context.AfterFunc(from.Ctx, func() { stream.Abort(c) })() // a removed node loses its connections
		handler(c)
	}, response
}
