package ingest

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// batchFeed is a topic that the publishes of a batch may be stored in. Its id is 0 if it has no subscription.
type batchFeed struct {
	limiter.FeedAppend
	view           shard.View
	cursors        int
	largestMessage uint64        // see shard.Topic.LargestMessage
	feed           Feed          // nil until the batch stores something in it
	selector       *feedSelector // nil until it is needed
	offered        shard.Totals  // of all publishes that match it, whether or not they are admitted
	recordBytes    uint64        // the part of added that is not payload
	refusal        *pb.Refusal   // of all publishes, because a subscription has reached its limit
	shareUsed      uint64        // the largest backlog to which ingest.diskShare applies, in bytes
	hasShare       bool          // there is such a backlog
	near           limiter.Near
	quotas         []quota // for near.Reject
	slackQuotas    []quota // the rest of near.Reject; see splitQuotas
	hasTargeted    bool    // a publish for only some subscriptions is offered
	firstOffer     int     // the index in ingest.proposedPublishes of the first publish or part that is offered
	keys           batchKeys
	ageLimit       *shard.AgeLimit // nil until it is needed; see ingest.ageLimitFor
	withRoom       *shard.Cursor   // the subscription that had room for the last message from a broker; see admitFromBroker

	byName     map[subscriptionName]uint64 // its subscriptions; nil until offerEcho needs them
	ruleQuotas map[uint64]*quota           // by subscription with last-value; nil until hasRoom needs them

	// Only for the topic without a selector.
	selected         []*batchFeed  // the address's topics with a selector or a matching pattern
	producer, scoped model.Digest  // the last argument and result of scopeProducer
	self             [1]*batchFeed // backs asSlice
	selectedLoaded   bool
	queueLoaded      bool
	queue            uint64 // see queueOn
}

// asSlice returns a slice of only t, without allocating, or nil if t has no subscription.
func (t *batchFeed) asSlice() []*batchFeed {
	if t.ID == 0 {
		return nil
	}
	t.self[0] = t
	return t.self[:]
}

// hasSubscription reports whether t's address has any subscription, with or without a selector or a pattern.
func (t *batchFeed) hasSubscription() bool { return t.ID != 0 || len(t.selected) > 0 }

// find returns the address's topic with the given ID, which must exist.
func (t *batchFeed) find(id uint64) *batchFeed {
	for _, s := range t.selected {
		if s.ID == id {
			return s
		}
	}
	return t
}

// batchFeeds holds the topics of one batch. Several addresses can share the topic of a pattern.
type batchFeeds map[shard.View]*batchFeed

// feedsOn returns an address's unfiltered topic, which refers to its other topics. It adds them to the batch.
func (in *Ingest) feedsOn(feeds batchFeeds, address string) *batchFeed {
	t := in.unfilteredFeed(feeds, address)
	if !t.selectedLoaded {
		t.selectedLoaded = true
		filtered, compared := in.cfg.Machine.FilteredFeeds(address)
		for i := range filtered {
			t.selected = append(t.selected, in.addFeed(feeds, &filtered[i]))
			in.work += work.List(filtered[i].Address) + work.List(filtered[i].AllAddresses)
		}
		in.work += work.Times(compared, work.Segment) // also for the patterns that do not match
		in.work += work.Times(len(t.selected), work.ViewLookup+work.Address(address))
	}
	return t
}

// unfilteredFeed is feedsOn without looking for the other topics.
func (in *Ingest) unfilteredFeed(feeds batchFeeds, address string) *batchFeed {
	view := shard.Unfiltered(address)
	if t := feeds[view]; t != nil {
		return t
	}
	stored, _ := in.cfg.Machine.FindFeed(view)
	stored.View = view // even if it does not exist
	return in.addFeed(feeds, &stored)
}

// addFeed adds a topic to the batch, unless it is there already.
func (in *Ingest) addFeed(feeds batchFeeds, stored *shard.Feed) *batchFeed {
	t := feeds[stored.View]
	if t == nil {
		t = &batchFeed{FeedAppend: limiter.FeedAppend{ID: stored.ID, Head: stored.Head}, view: stored.View, cursors: stored.Cursors}
		t.largestMessage = stored.LargestMessage
		feeds[stored.View] = t
		in.proposedFeeds = append(in.proposedFeeds, t)
	}
	return t
}

// loadLimits finds the subscriptions that the offered publishes may take to a limit.
func (in *Ingest) loadLimits(b *batch.Batch, t *batchFeed) {
	if t.offered == (shard.Totals{}) {
		return
	}
	t.refusal = in.backpressure.FeedRefusal(t.ID)
	if in.diskShare != nil {
		t.shareUsed, t.hasShare = in.cfg.Machine.LargestUnlimited(t.ID, in.diskShare.User)
	}
	reserved := in.transactions.reserved[t.ID]
	t.near = in.limiter.FindNearLimit(t.ID, t.Head.Totals.Add(t.offered).Add(reserved))
	var withLastValue []quota // each grows differently, so splitQuotas cannot leave any out
	for i := range t.near.Reject {
		cur := &t.near.Reject[i]
		q := quota{cur: cur, backlog: b.Remaining(cur.Sub, cur.Backlog).Add(reserved), updates: in.cfg.LastValues.Forecast(b, cur)}
		if q.updates != nil {
			withLastValue = append(withLastValue, q)
		} else {
			t.quotas = append(t.quotas, q)
		}
	}
	if !t.hasTargeted { // otherwise the backlogs grow differently
		t.quotas, t.slackQuotas = splitQuotas(t.quotas)
	}
	t.quotas = append(t.quotas, withLastValue...)
}

// chargeLimits counts each topic's subscriptions near a limit toward the turn of its first publisher. They do not count
// toward the batch: it visits them once, however many messages it has.
func (in *Ingest) chargeLimits() {
	visits := map[rpc.Publisher]int{}
	for _, t := range in.proposedFeeds {
		visited := len(t.near.DropOldest) + len(t.near.Suspend) + len(t.near.Reject)
		if visited == 0 {
			continue
		}
		p := &in.proposedPublishes[t.firstOffer]
		visits[p.item.Publisher()] += visited
		if p.stream != nil {
			p.stream.turns.Charge(&p.item, work.Times(visited, work.Record))
		}
	}
	for publisher, visited := range visits {
		if visited >= work.LongCommandVisits {
			in.cooldowns.Add(publisher)
		}
	}
}

// queueOn returns the queue of an address, or 0. The search visits all of its subscriptions, so a batch does it only once.
func (in *Ingest) queueOn(t *batchFeed) uint64 {
	if !t.queueLoaded {
		t.queueLoaded = true
		t.queue, _ = in.cfg.Machine.QueueOn(t.view.Address)
	}
	return t.queue
}
