package node

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// diagnoseWithin bounds the wait for who may have no majority: this node can then say so by itself. Meta waits for a shard a little less.
const diagnoseWithin = 4 * time.Second

// why says why nothing flows to a subscriber.
func (a *adminServer) why(r *http.Request) (any, error) {
	ref := ref(r)
	ctx, cancel := context.WithTimeout(r.Context(), diagnoseWithin)
	defer cancel()
	if lost := a.withoutLeader(ctx, rpc.MetaGroup); lost != "" {
		return a.diagnoseAlone(ctx, ref, lost)
	}
	page, err := a.node.waypoint.Subscriptions().List(ctx, meta.ListRequest{Ref: &ref, Stats: true, AnyOwner: true})
	if refused := (*rpc.Error)(nil); err != nil && !errors.As(err, &refused) {
		return a.diagnoseAlone(ctx, ref, "meta's leader can't be asked: "+err.Error())
	}
	if err != nil {
		return nil, err
	}
	s := subscriptionView(&page.Subscriptions[0])
	d := admin.Diagnosis{Name: s.Name, Reasons: s.BlockedReasons}
	if s.AttachedNode != "" {
		d.Client = a.clientOf(r.Context(), &s)
	}
	d.Text = a.sayWhy(&s, d.Client)
	return d, nil
}

// sayWhy puts reasons into one line.
func (a *adminServer) sayWhy(s *admin.Subscription, c *admin.ClientInfo) string {
	var texts []string
	for _, w := range s.BlockedReasons {
		texts = append(texts, w.Text)
	}
	switch {
	case s.State != "active":
		texts = append(texts, "the subscription is "+s.State)
	case len(texts) == 0:
		texts = append(texts, fmt.Sprintf("nothing holds it up: %d of %s are in flight", s.InFlight, messages(s.Messages)))
	}
	if c != nil {
		client := fmt.Sprintf("its client is %s of %s at %s (connection %s)", c.ContainerID, c.User, c.Remote, c.Connection)
		if c.Stalled != "" {
			client += ", where " + c.Stalled
		}
		texts = append(texts, client)
	}
	return strings.Join(texts, "; ")
}

// withoutLeader says that a group has no leader, as far as this node knows; empty if it has one.
func (a *adminServer) withoutLeader(ctx context.Context, group uint32) string {
	cluster, _ := a.node.cluster(ctx)
	for _, g := range cluster.Groups {
		if g.ID != group || g.Leader != "" {
			continue
		}
		if len(g.Replicas) == 0 { // the cluster has never met
			for _, n := range cluster.Nodes {
				g.Replicas = append(g.Replicas, admin.Replica{Node: n.Name, Voter: true, Live: n.Live || n.Name == cluster.Node})
			}
		}
		return g.Name + leaderless(g.Replicas)
	}
	return ""
}

// leaderless is what is wrong with a group that has no leader and these replicas.
func leaderless(replicas []admin.Replica) string {
	var away []string
	voters := 0
	for _, r := range replicas {
		if r.Voter {
			voters++
			if !r.Live {
				away = append(away, r.Node)
			}
		}
	}
	if len(away) <= (voters-1)/2 {
		return " has no leader that a majority follows" // yet
	}
	return " has no majority: nothing is heard of " + strings.Join(away, ", ")
}

// looking bounds the wait of who only wants to see something: while meta has no leader, to what an election takes.
func (a *adminServer) looking(ctx context.Context) (context.Context, context.CancelFunc) {
	if a.withoutLeader(ctx, rpc.MetaGroup) == "" {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, diagnoseWithin)
}

// withReason says why meta's leader could not be asked, if it was that and this node knows it: as why does.
func (a *adminServer) withReason(ctx context.Context, err error) error {
	var status *statusError
	var refused *rpc.Error
	if err == nil || errors.As(err, &status) || errors.As(err, &refused) {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if lost := a.withoutLeader(ctx, rpc.MetaGroup); lost != "" {
		return unavailable(lost)
	}
	return err
}

func unavailable(text string) error {
	return &statusError{http.StatusServiceUnavailable, admin.Error{Condition: "posthouse:unavailable", Message: text}}
}

// diagnoseAlone answers from what this node has, when meta has no leader that could be asked. A subscription that is not known here may
// have been made since.
func (a *adminServer) diagnoseAlone(ctx context.Context, ref meta.Ref, lost string) (any, error) {
	name, shard, ok := a.node.waypoint.Known(ref)
	if !ok {
		return nil, unavailable(lost)
	}
	if own := a.withoutLeader(ctx, shard); own != "" {
		lost = own
	}
	return admin.Diagnosis{Name: name, Text: lost, Reasons: []admin.BlockedReason{{Reason: string(rpc.StallNoQuorum), Text: lost}}}, nil
}

// clientOf finds the connection that has a subscription's link; nil if that can't be had.
func (a *adminServer) clientOf(ctx context.Context, s *admin.Subscription) *admin.ClientInfo {
	question := pageQuestion{Selection: router.Selection{User: s.Owner, Address: s.Address}, Most: admin.MaxPageSize}
	for {
		var p page
		if err := a.node.questions.ask(ctx, s.AttachedNode, opLinks, question, &p); err != nil {
			return nil
		}
		if i := slices.IndexFunc(p.Links, func(l admin.Link) bool { return l.Role == admin.Subscriber && l.Subscription == s.Name }); i >= 0 {
			return a.client(ctx, s.AttachedNode, &p.Links[i])
		}
		if p.Next == nil {
			return nil
		}
		question.From = *p.Next
	}
}

func (a *adminServer) client(ctx context.Context, node string, l *admin.Link) *admin.ClientInfo {
	_, number, err := parseConnectionID(l.Connection)
	if err != nil {
		return nil
	}
	var c admin.Connection
	if err := a.node.questions.ask(ctx, node, opConnection, connectionQuestion{Number: number}, &c); err != nil {
		return nil
	}
	out := &admin.ClientInfo{Connection: c.ID, ContainerID: c.ContainerID, User: c.User, Remote: c.Remote}
	if l.Stalled != nil {
		out.Stalled = l.Stalled.Reason
	}
	return out
}

// whyView says reasons in words.
func whyView(i *meta.Info) (list []admin.BlockedReason) {
	if i.Unkept {
		text := fmt.Sprintf("the policy no longer keeps %q: nobody gets what is left until it does again (`posthouse policy`), or `posthouse subscription rm --now` removes it", i.Address)
		list = append(list, admin.BlockedReason{Reason: string(rpc.StallNotQueue), Text: text})
	}
	if i.Stats == nil {
		if i.ShardLost {
			text := fmt.Sprintf("shard %d has no leader that a majority follows: %s", i.Shard, i.StatsError)
			list = append(list, admin.BlockedReason{Reason: string(rpc.StallNoQuorum), Text: text})
		}
		return list
	}
	for _, s := range i.Stats.Stalls {
		w := admin.BlockedReason{Reason: string(s.Reason), Text: stallText(i, &s), Seq: s.Seq, Since: timeOf(s.Since)}
		if s.Until != rpc.UntilResumed {
			w.Until = timeOf(s.Until)
		}
		list = append(list, w)
	}
	return list
}

func stallText(i *meta.Info, s *rpc.Stall) string {
	oldest := ""
	if s.Seq != 0 {
		oldest = fmt.Sprintf("the oldest (%d) ", s.Seq)
		if s.Since != 0 {
			oldest += fmt.Sprintf("for %s at node %s", since(s.Since), i.Router)
		}
	}
	switch s.Reason {
	case rpc.StallPaused:
		if s.Until == rpc.UntilResumed {
			return "an operator has paused it, until `posthouse subscription resume`"
		}
		return "an operator has paused it until " + time.UnixMilli(s.Until).UTC().Format(time.RFC3339)
	case rpc.StallSuspended:
		return fmt.Sprintf("its limit has suspended it for %s, and %s were not held, until `posthouse subscription resume`", since(s.Since), messages(s.Count))
	case rpc.StallPoison:
		return fmt.Sprintf("message %d has failed %d times (`posthouse subscription skip` gives it up)", s.Seq, s.Count)
	case rpc.StallEmpty:
		return "there is nothing to deliver"
	case rpc.StallNoMatch:
		if s.Count > 0 {
			return fmt.Sprintf("its selector matches nothing: %s to %q came by lately, and none was selected by %s", messages(s.Count), i.Address, i.Selector)
		}
		text := fmt.Sprintf("no message has come for %q since it was made, %s ago: is that the address that is published to?", i.Address, since(i.Created))
		if strings.ContainsAny(i.Address, "*#") {
			text += " (a subscription has one address: * and # stand for nothing else there)"
		}
		return text
	case rpc.StallNoLink:
		return "nobody is attached"
	case rpc.StallNoCredit:
		if s.Count == 0 {
			return "the client gives no credit"
		}
		return fmt.Sprintf("the client gives no credit, and has %s unconfirmed, %s", messages(s.Count), oldest)
	case rpc.StallUnacked:
		if s.Limit == 0 {
			return fmt.Sprintf("all is delivered, and %s unconfirmed, %s", messages(s.Count), oldest)
		}
		return fmt.Sprintf("%s unconfirmed, and no more may be (max-in-flight), %s", messages(s.Count), oldest)
	case rpc.StallOutOfOrder:
		return fmt.Sprintf("message %d is not settled, and what is settled behind it is in too many pieces: it must go first", s.Seq)
	case rpc.StallParked:
		return fmt.Sprintf("undeliverable to this link, as it says, and waiting for another: %s", messages(s.Count))
	case rpc.StallTooLarge:
		return fmt.Sprintf("message %d has %d bytes, but the receiver's max-message-size is %d (%s too large in all): "+
			"attach a receiver with a higher limit, or drop the message with `posthouse subscription skip`",
			s.Seq, s.Size, s.Limit, messages(s.Count))
	case rpc.StallAwaitingRouter:
		return "a node that may hold the messages is away: they wait until it says so, or is known to be gone"
	case rpc.StallSlowReader:
		return "the client's node has as much for its clients as it takes: they read too slowly"
	case rpc.StallDeadLetters:
		return fmt.Sprintf("%s can't go to the dead letters for %s: %s", messages(s.Count), since(s.Since), s.Detail)
	case rpc.StallRefusing:
		return fmt.Sprintf("its publishers are refused: the backlog is at its limit (%d of %d)", s.Count, s.Limit)
	}
	return string(s.Reason)
}

func messages(n uint64) string {
	if n == 1 {
		return "1 message"
	}
	return fmt.Sprintf("%d messages", n)
}

func since(at int64) string {
	return max(time.Since(time.UnixMilli(at)), 0).Round(time.Second).String()
}
