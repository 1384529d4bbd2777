package meta

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// linkChecker asks the shards whether subscriptions are in use, which means that a consumer's link is attached. Meta needs the
// answer to refuse the removal of a subscription in use, and to start the expiry timer of an unused shared subscription.
//
// Meta's own records are not enough, for two reasons. A client can know that its link has detached before meta does. And meta
// does not record the links of a shared subscription: if the response to an attach were lost, no detach would follow, and the
// link would count forever.
//
// Meta numbers the attaches to a subscription, and the number is called the generation. A removal that requires an unused
// subscription has two steps:
//  1. The shard finds no link and commits a fence, which refuses every generation that meta has assigned so far.
//  2. Meta commits the removal, on the condition that no further generation has been assigned.
//
// So a concurrent link either prevents the removal or is never attached. With a fence at generation 5, the shard refuses a late
// link of generation 5, and a link of generation 6 makes the removal fail.
type linkChecker struct {
	*env
	polling  map[uint32]bool // shards with a poll in flight
	nextPoll time.Time
}

// maxChecksPerCall bounds the subscriptions in a pb.CheckLinksRequest.
const maxChecksPerCall = 10_000

// check asks a shard which of subs are in use, and passes the answer to done. All of subs must be in that shard. If fence is set,
// the shard fences each unused subscription against the generations assigned so far.
func (ck *linkChecker) check(shard uint32, subs []*Subscription, fence bool, done func(inUse map[uint64]bool, err error)) {
	checks := make([]*pb.LinkCheck, len(subs))
	for i, s := range subs {
		checks[i] = &pb.LinkCheck{Sub: s.ID, RouterLost: s.DetachEvent == routerLost}
		if fence {
			checks[i].Fence = s.Gen
		}
	}
	ck.loop.Go(func() {
		inUse := map[uint64]bool{}
		for chunk := range slices.Chunk(checks, maxChecksPerCall) {
			ctx, cancel := context.WithTimeout(ck.loop.Context(), statsTimeout)
			resp, err := rpc.Call[*pb.CheckLinksResponse](ctx, ck.cfg.Shards, shard, &pb.CheckLinksRequest{Checks: chunk})
			cancel()
			if err != nil {
				ck.loop.Post(func() { done(nil, err) })
				return
			}
			for _, id := range resp.InUse {
				inUse[id] = true
			}
		}
		ck.loop.Post(func() { done(inUse, nil) })
	})
}

// ifUnused calls then if no link is attached to s, and otherwise fails the request with refusal. The request also fails if the
// shard does not answer. A caller that will remove or replace s sets fence; see linkChecker.
func (ck *linkChecker) ifUnused(q *request, s *Subscription, fence bool, refusal *rpc.Error, then func()) {
	// Meta need not ask the shard if s never had a link, if s is not Active, or if the only link has detached.
	onlyLinkDetached := !s.Identity.Shared && s.attachedRouter() == (routerID{})
	if s.Gen == 0 || s.State != Active || onlyLinkDetached {
		then()
		return
	}
	ck.check(ck.machine.Shard(s.Address), []*Subscription{s}, fence, func(inUse map[uint64]bool, err error) {
		switch stopped, isStopped := errors.AsType[*rpc.StoppedError](err); {
		case isStopped:
			q.fail(stopped.Refusal())
		case err != nil:
			q.fail(&rpc.UnavailableError{Text: "the subscription's shard does not respond: " + err.Error()})
		case inUse[s.ID]:
			q.fail(refusal)
		case !q.answered:
			then()
		}
	})
}

func errInUse(s *Subscription) *rpc.Error {
	return rpc.Errorf(amqp.ErrCondResourceLocked, "subscription %q is in use; close its consumers before you unsubscribe", s.Name())
}

// pollIntervalPerSubscription, multiplied by the number of shared subscriptions, is the minimum time between two polls: 1 s for
// 10,000 subscriptions, and 10 s for 100,000.
const pollIntervalPerSubscription = 100 * time.Microsecond

// poll asks the shards which shared subscriptions have links, and commits each change. Losing the last link starts a
// subscription's expiry timer, and gaining a link stops the timer.
func (ck *linkChecker) poll(now time.Time) {
	if now.Before(ck.nextPoll) {
		return
	}
	shared := ck.machine.sharedSubs()
	ck.nextPoll = now.Add(time.Duration(len(shared)) * pollIntervalPerSubscription)
	for shard, subs := range ck.byShard(shared) {
		if ck.polling[shard] {
			continue
		}
		ck.polling[shard] = true
		ck.check(shard, subs, false, func(inUse map[uint64]bool, err error) {
			delete(ck.polling, shard)
			for _, s := range subs {
				recordedInUse := s.DetachedAt == 0
				if err == nil && inUse[s.ID] != recordedInUse {
					ck.proposer.add(&pb.MetaSetInUse{Id: s.ID, Gen: s.Gen, InUse: inUse[s.ID]}, nil)
				}
			}
		})
	}
}

func (ck *linkChecker) byShard(subs []*Subscription) map[uint32][]*Subscription {
	grouped := map[uint32][]*Subscription{}
	for _, s := range subs {
		shard := ck.machine.Shard(s.Address)
		grouped[shard] = append(grouped[shard], s)
	}
	return grouped
}
