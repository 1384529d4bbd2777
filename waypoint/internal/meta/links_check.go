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

// linkChecker asks the shards whether subscriptions are in use.
//
// Only a shard knows for certain. Meta hears of a detach later than the client does, and it does not record the links of
// a shared subscription, because an attach whose response is lost would count forever.
//
// A subscription that must be unused is removed in two steps. The shard finds no link and commits a fence, which refuses
// every generation that meta has assigned so far. Meta then commits the removal on the condition that it has assigned
// no further generation. So a link either prevents the removal or is never attached.
type linkChecker struct {
	*env
	polling  map[uint32]bool // shards with a poll in flight
	nextPoll time.Time
}

// maxChecksPerCall bounds a pb.CheckLinksRequest.
const maxChecksPerCall = 10_000

// check calls done with those of subs that are in use. They must all be in the given shard. With fence set, the others
// refuse the links that have a generation already.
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

// ifUnused calls then if s has no link, and otherwise fails the request with refusal.
func (ck *linkChecker) ifUnused(q *request, s *Subscription, fence bool, refusal *rpc.Error, then func()) {
	// Meta need not ask the shard if the subscription never had a link, accepts none, or its only link has detached.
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

// pollIntervalPerSubscription spaces out the polls. They run at every tick up to 10,000 shared subscriptions.
const pollIntervalPerSubscription = 100 * time.Microsecond

// poll records which shared subscriptions have lost their last link or have one again, which starts and stops their
// expiry.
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
