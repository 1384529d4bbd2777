package raft

import (
	"context"
	"fmt"
	"slices"
	"time"
)

// This file holds the watchdog's rules for a leader that sends heartbeats but does not serve. No election replaces
// such a leader, so it has to hand over.
//
// Each node measures how long the work that it sent has been waiting, and passes the result to ReportStalls. The
// reports travel on the control stream, which shares nothing with the data path. reach.go handles a fault of that stream.
//
// A report does not say which end is at fault, so it counts against both. A node's score is the number of voters,
// itself included, with which it has a stall. A leader hands over only to a follower with a lower score.
// With leader a and followers b and c:
//
//	fault                      stalls           scores of a, b, c   result
//	a's loop or router         a-a, a-b, a-c    3, 1, 1             b or c leads
//	the path between a and b   a-b              1, 1, 0             c leads
//	b's router                 a-b, b-c         1, 2, 1             a stays
//
// Requiring a quorum of reports would be simpler, but would miss the second case.

const (
	// StallTimeout is how long work may make no progress before its leader counts as stalled.
	StallTimeout = 5 * time.Second
	// suspectTimeout is the lower threshold that applies to a prospective leader. The stalls caused by one fault
	// begin at slightly different times, and the first to reach StallTimeout must not decide alone.
	suspectTimeout = StallTimeout / 2
	// handoverInterval is the minimum time between two handovers of a stalled group.
	handoverInterval = 30 * time.Second
	// After a handover the balancer does not return the group to the stalled node for minPenalty, because some faults
	// show only while the node leads. The penalty doubles, up to maxPenalty, each time the same node stalls again.
	minPenalty = time.Minute
	maxPenalty = time.Hour
	// handoverNotice is how long Group.Stalled keeps reporting a handover, so that a periodic health check sees it.
	handoverNotice = 10 * time.Second
)

// AllGroups is the Group of a Stall that affects all traffic to a node.
const AllGroups = ^uint32(0)

// Stall describes work that the reporting node sent to Node and that is making no progress.
type Stall struct {
	Node    string // may be the reporting node
	Group   uint32
	For     time.Duration // time without progress
	NoRoute bool          `json:",omitempty"` // nothing can be sent to Node at all
	// Recovered marks a stall that has just ended. The stalls caused by one fault also end at different times, and
	// the last one must not decide alone.
	Recovered bool `json:",omitempty"`
}

func (s Stall) stalled() bool   { return s.For >= StallTimeout }
func (s Stall) suspected() bool { return s.For >= suspectTimeout }
func (s Stall) recent() bool    { return s.suspected() || s.Recovered }
func (s Stall) noRoute() bool   { return s.NoRoute }

// ReportStalls replaces this node's report, and takes ownership of stalls. Call it at least once a second.
func (n *Node) ReportStalls(stalls []Stall) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if len(n.stalls) == 0 && len(stalls) > 0 {
		n.peers.pollAll() // the request makes idle peers poll this node at once
	}
	n.stalls = stalls
}

func (n *Node) ownStalls() []Stall {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.stalls
}

// stallReports holds the stalls of one group, by reporting node.
type stallReports map[string][]Stall

// stallReports collects the reports of this node and its live peers. Time during which either end was down does not
// count: a dead node is a matter for elections, and a restarted one needs a moment to connect.
func (g *Group) stallReports() stallReports {
	n := g.node
	all := stallReports{n.Name(): n.ownStalls()}
	uptime := map[string]time.Duration{n.Name(): 1<<63 - 1}
	for _, p := range n.peers.live() {
		all[p.name], uptime[p.name] = p.last.Stalls, time.Since(p.since)
	}
	reports := stallReports{}
	for from, stalls := range all {
		for _, s := range stalls {
			if s.Group == g.id || s.Group == AllGroups {
				s.For = min(s.For, uptime[from], uptime[s.Node])
				reports[from] = append(reports[from], s)
			}
		}
	}
	return reports
}

// has reports whether node from has a matching stall at node to.
func (r stallReports) has(from, to string, match func(Stall) bool) bool {
	return slices.ContainsFunc(r[from], func(s Stall) bool { return s.Node == to && match(s) })
}

// partners returns the voters that have a matching stall with node, in either direction.
func (r stallReports) partners(node string, voters []string, match func(Stall) bool) []string {
	return slices.DeleteFunc(slices.Clone(voters), func(v string) bool {
		return !r.has(v, node, match) && !r.has(node, v, match)
	})
}

func (r stallReports) score(node string, voters []string, match func(Stall) bool) int {
	return len(r.partners(node, voters, match))
}

// stranded reports whether node has no route to a quorum. That is certain, so there is no need to wait for a timeout.
func (r stallReports) stranded(node string, voters []string) bool {
	return len(voters)-r.score(node, voters, Stall.noRoute) <= len(voters)/2
}

// replacements returns the best successors of a stalled leader among candidates. It returns none if the leader is not
// stalled, or if no candidate would do better.
func (r stallReports) replacements(leader string, voters, candidates []string) (best []string) {
	own := r.score(leader, voters, Stall.stalled)
	// The leader is a suspect if a voter's work is stuck at it, or if it has stalls with a majority of the voters.
	reported := slices.ContainsFunc(voters, func(v string) bool { return r.has(v, leader, Stall.stalled) })
	if !reported && own <= len(voters)/2 {
		return nil // the leader merely waits for a faulty follower
	}
	// A successor needs a strictly lower score. Its recent stalls count too; see suspectTimeout and Stall.Recovered.
	lowest := own - 1
	for _, c := range candidates {
		switch score := r.score(c, voters, Stall.recent); {
		case score < lowest:
			lowest, best = score, []string{c}
		case score == lowest:
			best = append(best, c)
		}
	}
	return best
}

// handover records the latest handover of a stalled group. Replicas copy it from each other's status, so that the
// rate limit and the penalty hold under any leader. The zero value means that there has been none.
type handover struct {
	From    string
	Term    uint64 // the term in which From stalled
	Penalty time.Duration
	Age     time.Duration // as of the moment at which the record was sent or read
}

func (h handover) within(d time.Duration) bool { return h.From != "" && h.Age < d }
func (h handover) penalizes(node string) bool  { return h.From == node && h.within(h.Penalty) }

// next returns the record of a new handover.
func (h handover) next(from string, term uint64) handover {
	penalty := minPenalty
	if h.From == from && h.within(2*maxPenalty) {
		penalty = min(2*h.Penalty, maxPenalty)
	}
	return handover{From: from, Term: term, Penalty: penalty}
}

func (g *Group) lastHandover() handover {
	g.mu.Lock()
	defer g.mu.Unlock()
	h := g.handover
	if h.From != "" {
		h.Age = time.Since(g.handoverAt)
	}
	return h
}

// recordHandover adopts h unless a later handover is known. An attempt that failed may be repeated in the same term.
func (g *Group) recordHandover(h handover) {
	g.mu.Lock()
	defer g.mu.Unlock()
	at := time.Now().Add(-h.Age)
	// Copies of one record differ a little in their time, because Age omits the transit. Within a term, only a much
	// later time means a new attempt.
	if h.Term > g.handover.Term || (h.Term == g.handover.Term && at.Sub(g.handoverAt) > handoverInterval/2) {
		g.handover, g.handoverAt = h, at
	}
}

// replaceStalledLeader hands the leadership to one of candidates if this leader is stalled, and reports whether it
// tried.
func (inst *instance) replaceStalledLeader(stalls stallReports, voters, candidates []string) bool {
	g := inst.group
	term := inst.raft.CurrentTerm()
	self := g.node.Name()
	last := g.lastHandover()
	// A fault of the control streams comes first, because it also hides the peers' stall reports.
	best, stalledWith := inst.betterConnected()
	if len(best) == 0 {
		best = stalls.replacements(self, voters, candidates)
		stalledWith = stalls.partners(self, voters, Stall.stalled)
	}
	if len(best) == 0 || last.within(handoverInterval) {
		return false
	}
	eligible := map[string]bool{}
	best = preferUndrained(g.node.roster.current(), best)
	for _, node := range best {
		// Avoid the node that stalled last time, unless it is the only choice.
		eligible[node] = len(best) == 1 || !last.penalizes(node)
	}
	to, _ := preferredLeader(g.id, g.node.groupIDs(), voters, eligible)
	g.logger.Warn("the leader is stalled; transferring leadership", "to", to, "stalled_with", stalledWith)
	g.recordHandover(last.next(self, term))
	g.counts.handovers.Add(1)

	// A transfer needs the proposer and Raft's main goroutine, and either may be stuck. If it has not succeeded within
	// StallLimit, the watchdog disconnects the replica until handoverOp ends, which forces an election. Stepping down
	// is not enough: if this replica rejoined before that election was decided, it could win it.
	ctx, cancel := context.WithTimeout(g.ctx, g.cfg.StallLimit+10*g.cfg.HeartbeatTimeout)
	defer cancel()
	g.handoverOp.Begin()
	defer g.handoverOp.End()
	if err := g.TransferLeadership(ctx, to); err != nil {
		g.node.peers.await(ctx, func() bool { return g.peerLeads(term + 1) })
	}
	return true
}

// Stalled describes a stall that keeps this node from serving the group, for health checks. It returns "" if there is
// none. A healthy leader does not count as stalled because of a faulty sender's report.
func (g *Group) Stalled() string {
	if g.node.space().Waiting {
		return "" // a full disk is backpressure, and is reported as such
	}
	self := g.node.Name()
	leader := g.Leadership().LeaderNode
	stalls := g.stallReports()
	for _, s := range stalls[self] {
		if s.stalled() && (s.Node == leader || (s.Node == self && s.Group == g.id)) {
			return fmt.Sprintf("work at node %s has made no progress for %v", s.Node, s.For.Truncate(time.Second))
		}
	}
	if h := g.lastHandover(); h.From == self && h.within(handoverNotice) {
		return fmt.Sprintf("this node made no progress as leader and handed over %v ago", h.Age.Truncate(time.Second))
	}
	var voters, live []string
	for _, r := range g.Reports() {
		if r.Voter {
			voters = append(voters, r.Node)
			if r.Live && !r.Damaged {
				live = append(live, r.Node)
			}
		}
	}
	if lost := g.lostQuorum(voters); leader != "" && len(lost) > 0 {
		return fmt.Sprintf("heartbeats arrive, but no status from %v; check that the network passes large packets (MTU)", lost)
	}
	if leader == self && len(stalls.replacements(self, voters, live)) > 0 {
		return fmt.Sprintf("this node leads and makes no progress with %v", stalls.partners(self, voters, Stall.stalled))
	}
	return ""
}
