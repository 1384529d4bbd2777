package storeclient

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Each user has one request open. A browser that detaches passes its turn on only when the leader has answered.
func TestG15BrowsersOfOneUserTakeTurns(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.answerQueues = true
		w.startLeaders()
		requests := make(chan string, 100)
		replies := make(chan func(proto.Message, error), 100)
		w.hub("b").Handle(1, func(_ string, req proto.Message, reply func(proto.Message, error)) {
			replies <- reply
			requests <- req.(*pb.BrowseRequest).Address
		})
		browse := func(user string) store.Subscription {
			req := store.SubscribeRequest{Owner: user, Browse: true, Source: &amqp.Source{Address: user}}
			b := w.client.Subscribe(req, &consumer{t: t})
			b.Credit(0, 1, false)
			return b
		}
		newRequests := func() (addresses []string) {
			advance(100 * time.Millisecond)
			for len(requests) > 0 {
				addresses = append(addresses, <-requests)
			}
			return addresses
		}

		first := browse("mallory")
		want(t, newRequests(), "mallory")
		for range 10 {
			browse("mallory")
		}
		browse("alice")
		want(t, newRequests(), "alice")
		first.Detach(store.DetachInfo{}, func(*amqp.Error) {})
		want(t, newRequests())
		answerFirst := <-replies
		answerFirst(new(pb.BrowseResponse), nil)
		want(t, newRequests(), "mallory")
	})
}

// browseBehindOutcome accepts a queue's only message, and then attaches a browser. The shard's leader does not report the outcome
// as committed. The returned channel gets the browser's requests.
func browseBehindOutcome(w *harness) (browser *consumer, requests chan proto.Message) {
	w.meta.answerQueues = true
	w.startLeaders().noOutcomeAcks = true
	requests = make(chan proto.Message, 100)
	w.hub("b").Handle(1, func(_ string, req proto.Message, reply func(proto.Message, error)) {
		requests <- req
		reply(&pb.BrowseResponse{Next: 2, AtEnd: true}, nil)
	})
	req := store.SubscribeRequest{Owner: "alice", Queue: true, Source: &amqp.Source{Address: "jobs"}}
	link, worker := w.subscribe(req)
	w.shard.fill(link.link.sub, 1)
	worker.allow(link, 1, false)
	want(w.t, worker.take(), "attached", "deliver 1")
	accept(link, worker.deliveries()...)

	req.Browse = true
	browser = &consumer{t: w.t}
	w.client.Subscribe(req, browser).Credit(0, 1, false)
	return browser, requests
}

// A browser must not show a message that its client has just acknowledged, so it reads only after the outcome is committed.
func TestBrowserWaitsForEarlierOutcomes(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		_, requests := browseBehindOutcome(w)
		advance(time.Second)
		if len(requests) > 0 {
			t.Fatal("the browser read the queue before the outcome was committed")
		}
		w.shard.lead("b", 2) // The link resends the outcome, and the new leader answers.
		advance(time.Second)
		if len(requests) == 0 {
			t.Fatal("the browser did not read the queue after the leader had answered the outcome")
		}
	})
}

func TestBrowserReadsEvenIfEarlierOutcomesAreNeverCommitted(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		browser, requests := browseBehindOutcome(w)
		advance(w.client.cfg.OpenTimeout + time.Second)
		want(t, browser.take(), "attached")
		if len(requests) == 0 {
			t.Fatal("the browser is still waiting for the outcome")
		}
	})
}
