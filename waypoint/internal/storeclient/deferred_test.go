package storeclient

import (
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// deferringLeader is a model of a shard whose leaders defer publishers at random.
type deferringLeader struct {
	queue    []rpc.PublishItem
	deferred map[string]bool
	ack      rpc.PublishAck // what it has committed
	stored   map[string][]string
}

func (l *deferringLeader) commit(rng *rand.Rand) {
	n := rng.IntN(len(l.queue) + 1)
	for _, item := range l.queue[:n] {
		l.ack.Through = item.StreamSeq
		if item.Resumes {
			delete(l.deferred, item.User)
		}
		refusal := &pb.Refusal{Reason: uint32(model.ReasonCanceled)}
		switch {
		case item.Canceled:
		case l.deferred[item.User] || rng.IntN(20) == 0:
			l.deferred[item.User] = true
			refusal.Reason = uint32(model.ReasonDeferred)
		default:
			l.stored[item.User] = append(l.stored[item.User], string(item.Payload))
			continue
		}
		l.ack.Exceptions = append(l.ack.Exceptions, rpc.PublishException{StreamSeq: item.StreamSeq, Refusal: refusal})
	}
	l.queue = l.queue[n:]
}

func (l *deferringLeader) failOver() *pb.Welcome {
	l.queue = nil
	clear(l.deferred)
	w := &pb.Welcome{Stream: 1, LastSeq: l.ack.Through}
	for _, x := range l.ack.Exceptions {
		w.Refused = append(w.Refused, &pb.RefusedPublish{StreamSeq: x.StreamSeq, Refusal: x.Refusal})
	}
	return w
}

func TestG15DeferredPublishesAreStoredOnceInOrder(t *testing.T) {
	const messages = 200
	for seed := range uint64(100) {
		rng := rand.New(rand.NewPCG(seed, 1))
		ps := &publishStream{id: 1}
		leader := &deferringLeader{deferred: map[string]bool{}, stored: map[string][]string{}}
		published := map[string][]string{}
		for step := 0; step < messages || ps.unanswered() > 0; step++ {
			if step < messages {
				user := []string{"alice", "bob"}[rng.IntN(2)]
				published[user] = append(published[user], strconv.Itoa(step))
				ps.push(entry{user: user, payload: []byte(strconv.Itoa(step)), receipt: partReceipt(nil)})
			}
			var err error
			switch action := rng.IntN(10); {
			case action < 3:
				ps.requeueDeferred(64, 1<<20, time.Time{})
				leader.queue = ps.next(leader.queue, 1000, time.Time{})
			case action < 7:
				leader.commit(rng)
			case action < 9:
				err = ps.handleAck(&leader.ack)
			default:
				err = ps.handleWelcome(leader.failOver())
			}
			if err != nil || step > 100*messages {
				t.Fatalf("seed %d: stopped at step %d: %v", seed, step, err)
			}
		}
		for user, want := range published {
			if !slices.Equal(leader.stored[user], want) {
				t.Fatalf("seed %d: %s has published %v, but %v are stored", seed, user, want, leader.stored[user])
			}
		}
		ps.requeueDeferred(64, 1<<20, time.Time{})
		failed := slices.ContainsFunc(ps.results, func(c completion) bool { return c.result.Kind != store.Committed })
		if failed || len(ps.results) != messages || ps.bytes != 0 || len(ps.deferralBuffers) != 0 {
			t.Fatalf("seed %d: %d results (failed: %v); %d bytes and %d lanes remain", seed, len(ps.results), failed, ps.bytes, len(ps.deferralBuffers))
		}
	}
}

func TestG15DeferredPublisherWaitsForItsCooldown(t *testing.T) {
	ps := &publishStream{id: 1}
	ps.push(entry{user: "bob", receipt: partReceipt(nil)})
	now := time.Now()
	ps.next(nil, 1000, now)
	ps.complete(&pb.Refusal{Reason: uint32(model.ReasonDeferred), RetryAfterMs: 500})

	ps.requeueDeferred(64, 1<<20, now)
	wait := ps.untilCooldownEnds(now, time.Hour)
	if ps.len() != 0 || wait == time.Hour {
		t.Fatalf("during the rest, the stream has %d entries and sleeps for %v", ps.len(), wait)
	}
	ps.requeueDeferred(64, 1<<20, now.Add(wait))
	if ps.len() != 1 {
		t.Error("the entry still waits after the rest")
	}
}
