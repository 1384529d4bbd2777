package meta

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// depthTwo is a policy under which each address of the form orders.N is its own namespace.
var depthTwo = model.Policy{Rules: []model.Rule{{Pattern: "orders.#", NamespaceDepth: 2}}}

// orderAddresses returns an address that depthTwo moves to another shard, and one that it leaves in its shard.
func orderAddresses(slots Slots) (moves, stays string) {
	for i := 0; moves == "" || stays == ""; i++ {
		if address := fmt.Sprint("orders.", i); slots.Shard(address) == slots.Shard("orders") {
			stays = address
		} else {
			moves = address
		}
	}
	return moves, stays
}

// A subscription keeps its shard from the entry that creates it to the one that deletes its record, whichever way a
// creation and a policy change are ordered.
func TestG01PolicyNeverMovesASubscription(t *testing.T) {
	l := newLog(t)
	moves, stays := orderAddresses(l.m.Slots())
	change := &pb.MetaSetPolicy{Policy: depthTwo.Encode()}
	l.active("unaffected", stays)
	before := l.m.Shard(moves)

	out := l.applyAll(creation("billing", moves), change)
	if out[1].code != codeInUse || !slices.Equal(out[1].moved, []string{moves}) {
		t.Fatalf("a policy after a creation in the same entry: %+v", out[1])
	}
	id := out[0].id
	for _, step := range []op{
		&pb.MetaAddInterest{Id: id}, &pb.MetaActivate{Id: id}, &pb.MetaRemove{Id: id, UndeleteMs: 60_000},
		&pb.MetaRemove{Id: id}, &pb.MetaRemoveInterest{Id: id},
	} {
		l.want(step, codeOK)
		l.want(change, codeInUse)
	}
	if got := l.m.Shard(moves); got != before {
		t.Fatalf("a refused policy moved the address from shard %d to %d", before, got)
	}
	l.want(&pb.MetaFinishRemoval{Id: id}, codeOK)

	if out = l.applyAll(change, creation("billing", moves)); out[0].code != codeOK || out[1].code != codeOK {
		t.Fatalf("a creation after a policy in the same entry: %+v", out)
	}
	if l.m.Shard(moves) == before || l.m.Shard(stays) != before {
		t.Errorf("the shards are %d and %d; both were %d", l.m.Shard(moves), l.m.Shard(stays), before)
	}
	l.want(&pb.MetaSetPolicy{Policy: new(model.Policy).Encode()}, codeInUse)
}

// The refusal names the address and the remedy, also in a dry run, and leaves the queue in service.
func TestMovingAQueueIsRefused(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		moves, _ := orderAddresses(c.machine().Slots())
		open := &pb.OpenQueueRequest{Address: moves, AutoCreate: true}
		if _, err := callMeta[*pb.OpenQueueResponse](c.sim, c.client, open); err != nil {
			t.Fatal(err)
		}
		epoch := c.machine().Epoch()
		topics := model.Policy{Rules: []model.Rule{{Pattern: "orders.#", NamespaceDepth: 2, Type: model.Topic}}}
		for _, dry := range []bool{true, false} {
			_, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: topics.Encode(), DryRun: dry})
			wantRefused(t, err, amqp.ErrCondNotAllowed, fmt.Sprintf("shard: %q; keep the current namespace-depth", moves))
		}
		if c.machine().Epoch() != epoch {
			t.Error("a refused policy changed the address table")
		}
	})
}

// A policy races with a creation that it would move. If the policy is refused, it has not retired the queue that it
// would have made a topic, not even briefly: publishes would have bypassed the queue meanwhile.
func TestG01PolicyRefusedInARaceRetiresNoQueue(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		moves, _ := orderAddresses(c.machine().Slots())
		policy := model.Policy{Rules: append([]model.Rule{{Pattern: "jobs", Type: model.Topic}}, depthTwo.Rules...)}
		refusals := 0
		for round := range 20 {
			open := &pb.OpenQueueRequest{Address: "jobs", AutoCreate: true}
			if _, err := callMeta[*pb.OpenQueueResponse](c.sim, c.client, open); err != nil {
				t.Fatal(err)
			}
			since := c.machine().listInterests()["jobs"].Since
			var wg sync.WaitGroup
			var refusal error
			wg.Go(func() {
				time.Sleep(time.Duration(round) * 200 * time.Microsecond)
				_, refusal = c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: policy.Encode()})
			})
			create := &pb.CreateSubscriptionRequest{Owner: "anna", Name: "billing", Address: moves}
			created, err := c.meta.Create(c.ctx, create)
			wg.Wait()
			if err != nil || created.Shard != c.machine().Shard(moves) {
				t.Fatalf("round %d: got %+v, %v; want shard %d", round, created, err, c.machine().Shard(moves))
			}
			if refusal != nil {
				refusals++
				wantRefused(t, refusal, amqp.ErrCondNotAllowed, "namespace-depth")
				if c.machine().listInterests()["jobs"].GetSince() != since {
					t.Fatalf("round %d: a refused policy retired the queue", round)
				}
			}
			if err := c.meta.DropNow(c.ctx, &pb.SubscriptionRef{Id: created.Id, AnyOwner: true}); err != nil {
				t.Fatal(err)
			}
			c.setPolicy(model.Policy{})
		}
		if refusals == 0 {
			t.Error("the creation never came first")
		}
	})
}

func TestErrMovedIsBounded(t *testing.T) {
	text := errMoved(slices.Repeat([]string{"a"}, maxMovedShown+5)).Error()
	if !strings.Contains(text, `"a" and 5 more;`) {
		t.Error(text)
	}
}

// A pattern stays within one namespace, whichever way its creation and a policy change are ordered.
func TestG02PatternKeepsALiteralNamespace(t *testing.T) {
	l := newLog(t)
	_, stays := orderAddresses(l.m.Slots())
	// The pattern's shard is the same at both depths, so only its wildcard can refuse the change.
	pattern := "orders.*"
	for i, slots := 0, l.m.Slots(); slots.Shard(pattern) != slots.Shard(pattern[:len(pattern)-2]); i++ {
		pattern = fmt.Sprint("orders", i, ".*")
	}
	change := &pb.MetaSetPolicy{Policy: (&model.Policy{Default: model.Rule{NamespaceDepth: 2}}).Encode()}
	if out := l.applyAll(creation("all", pattern), change); out[1].code != codeInUse || !slices.Equal(out[1].moved, []string{pattern}) {
		t.Fatalf("a policy after a creation: %+v", out)
	}
	l = newLog(t)
	out := l.applyAll(change, creation("all", pattern), creation("some", stays+".#"))
	if out[0].code != codeOK || out[1].code != codeStale || out[2].code != codeOK {
		t.Fatalf("creations after a policy: %+v", out)
	}
}
