package meta

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func (c *cluster) subscribeAs(user, name, address, selector string) error {
	_, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: user, Name: name, Address: address, Selector: selector})
	return err
}

func wantGranted(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestG15QueuesCountAgainstTheirCreator(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		c.setPolicy(model.Policy{
			Rules: []model.Rule{
				{Pattern: "jobs/#", Type: model.Queue, DeadLetterAddress: "failed.${user}"},
				{Pattern: "named", Type: model.Queue},
				{Pattern: "failed.#", Type: model.Queue},
			},
			DefaultUser: model.UserCaps{MaxQueues: 1, MaxBytes: 8 * mib},
		})
		open := func(user, address string) (maxBytes uint64, err error) {
			out, err := callMeta[*pb.OpenQueueResponse](c.sim, c.client, &pb.OpenQueueRequest{Address: address, AutoCreate: true, User: user})
			return rpc.Limits(out.GetLimits()).MaxBytes, err
		}
		wantQueue := func(user, address string, want uint64) {
			t.Helper()
			if got, err := open(user, address); err != nil || got != want {
				t.Errorf("%s opens %s: max-bytes %d (%v), want %d", user, address, got, err, want)
			}
		}
		wantQueue("bob", "bob/1", 8*mib)
		c.elect(c.nodes[1], 0)
		for _, address := range []string{"bob/2", "jobs/1"} {
			_, err := open("bob", address)
			wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "max-queues is 1")
		}
		wantQueue("alice", "jobs/1", 8*mib)
		wantQueue("bob", "jobs/1", 8*mib)   // it exists, so it costs nothing
		wantQueue("bob", "named", 1024*mib) // the operator's

		// A user's dead-letter queue does not depend on the caps of whoever opens it.
		wantQueue("alice", "failed.anonymous", 1024*mib)
		// At its caps, a user gets one dead-letter queue for its queue, but no more.
		wantQueue("alice", "failed.queue:jobs/1", 8*mib)
		_, err := open("alice", "failed.alice.2")
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "max-queues")
	})
}

func TestG15LastTenthIsLeftToOtherUsers(t *testing.T) {
	for _, test := range []struct {
		resource       string
		configure      func(*Config)
		name, selector string // formats for a number
	}{
		{"subscriptions", func(c *Config) { c.MaxSubscriptions = 20 }, "%d", "p = %d"},
		{"subscription memory", func(c *Config) { c.MaxMemory = 100 << 10 }, "%01000d", "p = %d"},
		{"selector weight", nil, "%d", "p = %d" + strings.Repeat(" OR p LIKE '%%a_b%%'", 30)},
	} {
		inCluster(t, 1, test.configure, func(t *testing.T, c *cluster) {
			var err error
			for i := 0; err == nil && i < maxViews; i++ {
				address := []string{"prices/eu", "prices/*", "prices/#"}[i%3]
				err = c.subscribeAs("bob", fmt.Sprintf(test.name, i), address, fmt.Sprintf(test.selector, i))
			}
			c.elect(c.nodes[1], 0)
			err = c.subscribeAs("bob", fmt.Sprintf(test.name, maxViews), "prices/eu", fmt.Sprintf(test.selector, maxViews))
			wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, test.resource)
			wantGranted(t, c.subscribeAs("alice", "s", "prices/eu", "q = 1"))
		})
	}
}

func TestG15ChurnPurgesOnlyItsOwnDeletedSubscriptions(t *testing.T) {
	configure := func(c *Config) {
		c.UndeleteWindow = time.Hour
		c.MaxSubscriptions = 10
	}
	inCluster(t, 1, configure, func(t *testing.T, c *cluster) {
		createAndDelete := func(user string) {
			wantGranted(t, c.subscribeAs(user, "s", "a", ""))
			wantGranted(t, c.meta.Drop(c.ctx, &pb.SubscriptionRef{Name: "s", Owner: user}))
		}
		createAndDelete("alice")
		for range 30 {
			createAndDelete("bob")
			if n := c.machine().totalUsage().records; n > 9 {
				t.Fatalf("meta has %d records, want at most 9", n)
			}
		}
		_, err := c.meta.Undelete(c.ctx, &pb.UndeleteRequest{Ref: &pb.SubscriptionRef{Name: "s", Owner: "alice"}})
		wantGranted(t, err)
	})
}

// Whatever was added and removed, a claim counts at least the views that share an address with the new one.
func TestG15ViewClaimsCoverEveryAddress(t *testing.T) {
	rnd := rand.New(rand.NewPCG(1, 1))
	random := func(words ...string) string {
		address := "n"
		for range rnd.IntN(4) {
			address += []string{"/", "/", "."}[rnd.IntN(3)] + words[rnd.IntN(len(words))]
		}
		return address
	}
	index := newViewIndex(nil)
	var subs []*Subscription
	for i := range 500 {
		pattern := random("a", "a-", "", "*") + []string{"", "/#"}[rnd.IntN(2)]
		s := &Subscription{Identity: &pb.Identity{}, Address: pattern, Selector: fmt.Sprint("p = ", i)}
		counted := index.claims(s)[0].Total
		for range 50 {
			address := random("a", "a-", "")
			var matching uint64
			for _, other := range subs {
				if model.Match(pattern, address) && model.Match(other.Address, address) {
					matching++
				}
			}
			if matching > counted || counted > uint64(len(subs)) {
				t.Fatalf("%s: counted %d of %d views, and %d match %s", pattern, counted, len(subs), matching, address)
			}
		}
		index.add(s)
		subs = append(subs, s)
		if len(subs) > 20 {
			index.remove(subs[0])
			subs = subs[1:]
		}
	}
}

func TestDisjointPatternsDoNotAddUp(t *testing.T) {
	index := newViewIndex(nil)
	for i := range 2 * maxViews {
		index.add(&Subscription{Identity: &pb.Identity{}, Address: fmt.Sprintf("devices/%d/#", i)})
	}
	if got := index.claims(&Subscription{Identity: &pb.Identity{}, Address: "devices/#"})[0].Total; got != 1 {
		t.Errorf("counted %d views, want 1", got)
	}
}

func TestG15UsersTakeTurns(t *testing.T) {
	queue := new(fairQueue)
	var served []string
	for _, user := range []string{"bob", "bob", "bob", "alice"} {
		queue.add(&request{user: user}, func() { served = append(served, user) })
	}
	for queue.hasPending() {
		queue.run(false)
	}
	if got, want := strings.Join(served, " "), "bob alice bob bob"; got != want {
		t.Errorf("served %s, want %s", got, want)
	}
}

func TestG15DurablePatternShapesAreBounded(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		const segments = 32
		subscribe := func(user string, shape int, word string) error {
			middle := strings.NewReplacer("0", word+".", "1", "*.").Replace(fmt.Sprintf("%0*b", segments-2, shape))
			return c.subscribeAs(user, fmt.Sprint(word, shape), "n."+middle+"#", "")
		}
		const allowed = model.MaxShapeSegments / segments
		for shape := range allowed {
			wantGranted(t, subscribe("bob", shape, "a"))
		}
		wantRefused(t, subscribe("bob", allowed, "a"), amqp.ErrCondResourceLimitExceeded, "wildcard positions")
		wantGranted(t, subscribe("bob", 1, "b")) // a known shape
		wantGranted(t, subscribe("alice", allowed, "c"))
		wantRefused(t, subscribe("bob", allowed, "c"), amqp.ErrCondResourceLimitExceeded, "wildcard positions")

		wantGranted(t, c.meta.Drop(c.ctx, &pb.SubscriptionRef{Name: "a0", Owner: "bob"}))
		wantGranted(t, subscribe("bob", allowed, "a"))
	})
}
