package meta

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func (s *simShards) rebind(req *pb.RebindRequest) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	c, exists := s.cursors[req.Sub]
	if s.seekError != nil || !exists {
		return errShard
	}
	c.address = req.Address
	s.cursors[req.Sub] = c
	return nil
}

func (c *cluster) edit(id uint64, address, selector string) error {
	base := c.machine().sub(id).Revision.GetVersion()
	return send(c.sim, c.client, &pb.EditSubscriptionRequest{Id: id, Address: address, Selector: selector, BaseVersion: base})
}

func wantInterests(t *testing.T, m *Machine, want ...string) {
	t.Helper()
	if got := slices.Sorted(maps.Keys(m.listInterests())); !slices.Equal(got, want) {
		t.Errorf("the interests are %q, want %q", got, want)
	}
}

func TestJMSLinkWithAnEarlierDefinitionKeepsTheSubscription(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		link := attachRequest("l", "a.old", c.routers[0])
		id := c.open(link).Sub
		for version := 1; version <= 12; version++ {
			wantGranted(t, c.edit(id, "a.new", fmt.Sprint("v = ", version)))
		}
		wantInterests(t, c.machine(), "a.new")
		wantRefused(t, send(c.sim, c.client, link), amqp.ErrCondPreconditionFailed, "has another address")
		link.MayReplace = "a.new"
		if c.open(link).Sub != id {
			t.Fatal("the original definition has replaced the subscription")
		}
		link.Address = "a.new"
		link.Selector = "v = 1"
		if c.open(link).Sub != id {
			t.Fatal("an earlier definition has replaced the subscription")
		}
		link.Selector = "v = 0"
		if c.open(link).Sub == id {
			t.Fatal("an unknown definition has not replaced the subscription")
		}
	})
}

func TestNewLeaderFinishesAnEdit(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		id := c.open(attachRequest("l", "a.old", c.routers[0])).Sub
		c.shards.failSeeks(errShard)
		result := make(chan error)
		go func() { result <- c.edit(id, "a.new", "") }()
		c.until("the edit has begun", func() bool { return c.machine().sub(id).Pending != nil })
		wantInterests(t, c.machine(), "a.new", "a.old")
		c.elect(c.nodes[1], 0)
		c.shards.failSeeks(nil)
		wantGranted(t, <-result)
		c.awaitCursor(id, func(x cursor) bool { return x.address == "a.new" })
		wantInterests(t, c.nodes[1].machine, "a.new")
	})
}

func TestEditIsRefused(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		c.setPolicy(model.Policy{Rules: []model.Rule{{Pattern: "a.small", Defaults: model.Limits{MaxMessages: 1}}}})
		id := c.open(attachRequest("l", "a.old", c.routers[0])).Sub
		wantRefused(t, c.edit(id, "b.new", ""), amqp.ErrCondPreconditionFailed, "outside the namespace")
		wantRefused(t, c.edit(id, "a.small", ""), amqp.ErrCondPreconditionFailed, "would lower the limits")
		wantRefused(t, c.edit(id, "a.old", "x ="), amqp.ErrCondInvalidField, "invalid selector")
		wantGranted(t, c.edit(id, "a.new", ""))
		stale := &pb.EditSubscriptionRequest{Id: id, Address: "a.other"}
		wantRefused(t, send(c.sim, c.client, stale), amqp.ErrCondPreconditionFailed, "has just been edited")
	})
	inCluster(t, 1, func(c *Config) { c.MaxMemory = 10_000 }, func(t *testing.T, c *cluster) {
		id := c.open(attachRequest("l", "a.old", c.routers[0])).Sub
		wantRefused(t, c.edit(id, "a.new", ""), amqp.ErrCondResourceLimitExceeded, "subscription memory")
	})
}

func TestRemovalDuringAnEditReleasesBothInterests(t *testing.T) {
	l := newLog(t)
	id := l.active("s", "a.old")
	l.want(&pb.MetaBeginRebind{Id: id, Address: "a.new,a.old", Version: 1}, codeOK)
	if got := dump(t, l.restored()); got != dump(t, l.m) {
		t.Errorf("restored:\n%s", got)
	}
	l.want(&pb.MetaRemove{Id: id}, codeOK)
	l.want(&pb.MetaFinishRebind{Id: id, Version: 1}, codeNotFound)
	l.want(&pb.MetaRemoveInterest{Id: id}, codeOK)
	wantInterests(t, l.m)
}

func TestG02AddressAddedDuringAPartitionHasAnUnknownLoss(t *testing.T) {
	l := newLog(t)
	id := l.active("s", "a.old")
	before := l.sub(id).loss()
	l.applyAll(&pb.MetaRegisterRouter{Router: "r", Incarnation: 1}, &pb.MetaExpireLease{Router: "r", Incarnation: 1})
	l.applyAll(&pb.MetaBeginRebind{Id: id, Address: "a.new", Version: 1}, &pb.MetaFinishRebind{Id: id, Version: 1})
	if got := before.Latest(l.sub(id).loss()); got.PendingNodes != 1 {
		t.Errorf("the subscriber sees the loss %+v, want one unknown", got)
	}
}

func TestRecoveryKeepsACursorAtAnyPointOfAnEdit(t *testing.T) {
	for metaSteps := range 4 {
		for _, shardHasIt := range []bool{false, true} {
			t.Run(fmt.Sprint(metaSteps, shardHasIt), func(t *testing.T) { recoverDuringEdit(t, metaSteps, shardHasIt) })
		}
	}
}

func recoverDuringEdit(t *testing.T, metaSteps int, shardHasIt bool) {
	l := newLog(t)
	id := l.active("s", "a.old")
	steps := []op{&pb.MetaBeginRebind{Id: id, Address: "a.new", Version: 1}, &pb.MetaFinishRebind{Id: id, Version: 1}, &pb.MetaShare{Id: id}}
	l.applyAll(steps[:metaSteps]...)
	c := Cursor{Sub: id, Owner: "anna", Name: l.sub(id).Name(), Address: "a.old", Shared: shardHasIt}
	if shardHasIt {
		c.Address = "a.new"
		c.BindingVersion = 1
	}
	shard := l.m.Shard(c.Address)
	updates, repairs, err := l.m.Recover(Recovery{ID: 100, Cursors: map[uint32][]Cursor{shard: {c}}, Apply: func(command []byte) (any, error) {
		l.index++
		return l.m.apply(l.state, l.index, l.time, nil, command), l.m.checkInvariants()
	}})
	if err != nil || len(repairs) > 0 {
		t.Fatalf("repairs %+v, error %v", repairs, err)
	}
	s := l.sub(id)
	if s.Pending.GetVersion() > c.BindingVersion {
		// This is the next leader's work.
		s = s.rebound(s.Pending)
		c.Address = s.Address
	}
	wasEdited := metaSteps > 0 || shardHasIt
	if s.Address != c.Address || (s.Address == "a.new") != wasEdited {
		t.Errorf("meta has %q, and the shard %q", s.Address, c.Address)
	}
	if want := metaSteps == len(steps) || shardHasIt; s.Identity.Shared != want || updates[shard].Limits[0].Shared != want {
		t.Errorf("meta has %v, and the shard gets %v; want shared=%t", s.Identity, updates[shard], want)
	}
}

func TestG19RecoveryKeepsAHandOverThatOnlyOneSideHasSeen(t *testing.T) {
	for _, metaHasIt := range []bool{true, false} {
		l := newLog(t)
		id := l.active("s", "a")
		c := Cursor{Sub: id, Owner: "bert", Name: l.sub(id).Name(), Address: "a", Definition: string(l.sub(id).definition())}
		if metaHasIt {
			l.applyAll(&pb.MetaHandOver{Id: id, Owner: "bert"})
			c.Owner = "anna"
		}
		shard := l.m.Shard(c.Address)
		updates, repairs, err := l.m.Recover(Recovery{ID: 100, Cursors: map[uint32][]Cursor{shard: {c}}, Apply: func(command []byte) (any, error) {
			l.index++
			return l.m.apply(l.state, l.index, l.time, nil, command), l.m.checkInvariants()
		}})
		if err != nil || len(repairs) > 0 {
			t.Fatalf("repairs %+v, error %v", repairs, err)
		}
		if l.sub(id).Identity.Owner != "bert" || updates[shard].Limits[0].Owner != "bert" {
			t.Errorf("meta has %v, and the shard gets %v", l.sub(id).Identity, updates[shard])
		}
	}
}

func TestG16NamedLinkMayAskForRemovedAddresses(t *testing.T) {
	s := &Subscription{Identity: &pb.Identity{Name: "s"}, Address: "o.a,o.b,o.c"}
	s = s.rebound(&pb.MetaBeginRebind{Address: "o.b,o.d", Selector: "v = 2", Version: 1})
	for address, want := range map[string]bool{"o.a": true, "o.a,o.b": true, "o.a,o.c": true, "o.x": false, "o.a,o.x": false} {
		if got := s.serves(&pb.OpenRequest{Address: address}); got != want {
			t.Errorf("serves %s: %t, want %t", address, got, want)
		}
	}
	if s.serves(&pb.OpenRequest{Address: "o.a", Selector: "v = 3"}) {
		t.Error("it serves an unknown selector")
	}
}

func TestJMSLinkMayCombineItsTopicWithTheNewSelector(t *testing.T) {
	s := &Subscription{Identity: &pb.Identity{ContainerId: "c", LinkName: "l"}, Address: "o.a", Selector: "v = 1"}
	s = s.rebound(&pb.MetaBeginRebind{Address: "o.a,o.b", Selector: "v = 2", Version: 1})
	for selector, want := range map[string]bool{"v = 1": true, "v = 2": true, "v = 3": false, "": false} {
		if got := s.serves(&pb.OpenRequest{Address: "o.a", Selector: selector}); got != want {
			t.Errorf("serves %q: %t, want %t", selector, got, want)
		}
	}
}

func TestEarlierDefinitionsAreBounded(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		link := attachRequest("l", "a.old", c.routers[0])
		link.Identity = &pb.Identity{Owner: "anna", Name: "s"}
		id := c.open(link).Sub
		const length = 64
		moveToList := func(n int) error {
			var list []string
			for i := range length {
				list = append(list, fmt.Sprintf("a.%d.%d", n, i))
			}
			return c.edit(id, model.JoinList(list), "")
		}
		for n := range maxFormer / length {
			wantGranted(t, moveToList(0)) // a repeated definition counts once
			wantGranted(t, moveToList(n))
		}
		wantRefused(t, moveToList(maxFormer), amqp.ErrCondResourceLimitExceeded, "earlier selectors")
	})
}

// stallEdit begins an edit that the shard fails until finish is called.
func (c *cluster) stallEdit(id uint64, address string) (finish func()) {
	c.shards.failSeeks(errShard)
	result := make(chan error, 1)
	go func() { result <- c.edit(id, address, "") }()
	c.until("the edit has begun", func() bool { return c.machine().sub(id).Pending != nil })
	return func() {
		c.shards.failSeeks(nil)
		<-result // it fails after a deletion, although the edit continues
		c.until("the edit has finished", func() bool { return c.machine().sub(id).Address == address })
	}
}

// A bound queue depends on this: its new overflow mode must be in force when the binding is answered.
func TestEditIsAnsweredAfterTheLimitsOfTheNewAddressApply(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		const higherLimit = 500_000
		c.setPolicy(model.Policy{Rules: []model.Rule{{Pattern: "a.new", Defaults: model.Limits{MaxMessages: higherLimit}}}})
		id := c.open(attachRequest("l", "a.old", c.routers[0])).Sub
		edited, err := rpc.Call[*pb.SubscriptionInfo](t.Context(), c.client, rpc.MetaGroup, &pb.EditSubscriptionRequest{Id: id, Address: "a.new"})
		wantGranted(t, err)
		if got := rpc.Limits(edited.Limits).MaxMessages; got != higherLimit {
			t.Errorf("max-messages is %d when the edit is answered, want %d", got, higherLimit)
		}
	})
}

func TestChangeDuringAnEditIsJudgedOnTheNewAddress(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		policy := model.Policy{Rules: []model.Rule{{Pattern: "a.new", Defaults: model.Limits{MaxMessages: 1}}}}
		c.setPolicy(policy)
		id := c.open(attachRequest("l", "a.old", c.routers[0])).Sub
		setLimits := func(l model.Limits) error {
			return send(c.sim, c.client, &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Id: id, AnyOwner: true}, Limits: l.Encode(), Replace: true})
		}
		wantGranted(t, setLimits(model.Limits{MaxMessages: 10}))
		finish := c.stallEdit(id, "a.new")
		cleared := make(chan error, 1)
		go func() { cleared <- setLimits(model.Limits{}) }()
		time.Sleep(time.Second)
		if len(cleared) > 0 {
			t.Error("clearing the limit was judged on the old address")
		}
		wantGranted(t, setLimits(model.Limits{MaxMessages: 20}))
		policy.Rules[0].Defaults.MaxAgeMS = 60_000
		wantRefused(t, send(c.sim, c.client, &pb.SetPolicyRequest{Policy: policy.Encode()}), amqp.ErrCondNotAllowed, "max-age")
		finish()
		wantGranted(t, <-cleared)
		c.setPolicy(policy)
	})
}

func TestUndeleteDuringAnEditFinishesIt(t *testing.T) {
	inClusterWithUndelete(t, nil, func(t *testing.T, c *cluster) {
		id := c.open(attachRequest("l", "a.old", c.routers[0])).Sub
		ref := &pb.SubscriptionRef{Id: id, AnyOwner: true}
		finish := c.stallEdit(id, "a.new")
		wantGranted(t, send(c.sim, c.client, &pb.DeleteSubscriptionRequest{Ref: ref}))
		wantGranted(t, send(c.sim, c.client, &pb.UndeleteRequest{Ref: ref}))
		finish()
		c.awaitCursor(id, func(x cursor) bool { return x.address == "a.new" })
		wantInterests(t, c.machine(), "a.new")
		wantGranted(t, c.edit(id, "a.old", ""))
	})
}

func TestG15EditsCountAgainstTheViewBounds(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		heavy := func(i int) string { return fmt.Sprint("p = ", i, strings.Repeat(" OR p LIKE '%a_b%'", 30)) }
		var ids []uint64
		var err error
		for i := 0; err == nil && i < maxViews; i++ {
			ids = append(ids, c.open(attachRequest(fmt.Sprint(i), "a", c.routers[0])).Sub)
			err = c.edit(ids[i], "a", heavy(i))
		}
		wantRefused(t, err, amqp.ErrCondResourceLimitExceeded, "selector weight")
		wantGranted(t, c.edit(ids[0], "a", "")) // this releases its view
		last := len(ids) - 1
		wantGranted(t, c.edit(ids[last], "a", heavy(last)))
	})
}

func TestRecoveryRaisesTheLimitsOfAnAdoptedAddress(t *testing.T) {
	l := newLog(t)
	policy := &model.Policy{Rules: []model.Rule{{Pattern: "a.new", Defaults: model.Limits{MaxMessages: 1, LastValue: model.On}}}}
	l.applyAll(&pb.MetaSetPolicy{Policy: policy.Encode()})
	id := l.active("s", "a.old")
	policy, _ = l.m.Policy()
	limits, _ := policy.Resolve("a.old", model.Limits{})
	l.applyAll(&pb.MetaSetLimits{Id: id, Limits: limits.Encode()})
	c := Cursor{Sub: id, Owner: "anna", Name: l.sub(id).Name(), Address: "a.new", BindingVersion: 1, Messages: 5, Limits: limits.Bounds()}
	apply := func(command []byte) (any, error) {
		l.index++
		return l.m.apply(l.state, l.index, l.time, nil, command), l.m.checkInvariants()
	}
	_, repairs, err := l.m.Recover(Recovery{ID: 100, Cursors: map[uint32][]Cursor{l.m.Shard(c.Address): {c}}, Apply: apply})
	if err != nil || len(repairs) != 1 || repairs[0].Kind != LimitsRaised {
		t.Fatalf("repairs %+v, error %v", repairs, err)
	}
	if next, _ := policy.Resolve("a.new", l.sub(id).requested()); limits.LoweredBy(next) != "" {
		t.Errorf("the next leader lowers %s", limits.LoweredBy(next))
	}
}
