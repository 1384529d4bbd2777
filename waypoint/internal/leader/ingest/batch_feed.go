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

// batchFeed holds what the leader needs to know about one feed while it decides which publishes to store in a batch (one Raft
// command). A feed is the log of messages that the subscriptions with the same address and selector share. Each address has one
// unfiltered feed (without a selector or pattern), and any number of filtered feeds.
//
// A publish is handled in two steps. It is first offered to the feeds that it matches, which tells loadLimits how much each feed
// may grow. It is then admitted (stored) or refused. A quota tracks the room that one subscription has left.
//
// The ID of a batchFeed is 0 if the feed has no subscription.
type batchFeed struct {
	limiter.FeedAppend
	view           shard.View
	cursors        int
	largestMessage uint64        // A message above this size is too large for some subscription, which drops it. 0 means no such bound.
	feed           Feed          // nil until the batch stores a message in the feed
	selector       *feedSelector // nil until first needed
	offered        shard.Totals  // all publishes that match the feed, whether or not they are admitted
	// recordBytes is the part of FeedAppend.Added.Bytes that is neither payload nor tail. Feeds share a payload, but each feed
	// stores this metadata separately, so churnPacer.charge counts it per feed.
	recordBytes uint64
	refusal     *pb.Refusal // If set, a subscription has reached its limit, and the feed refuses publishes with this refusal.
	// While disk space is low, Ingest.diskShare limits the user who stores the most. shareUsed is the size in bytes of that
	// user's largest backlog in the feed, among the backlogs that have no disk limit of their own.
	shareUsed uint64
	hasShare  bool // Ingest.diskShare applies to some backlog of the feed
	near      limiter.Near
	// Each publish is checked against quotas. There is one quota, here or in slackQuotas, for each element of near.Reject: the
	// subscriptions with overflow reject that may reach a limit in this batch.
	quotas []quota
	// The other quotas from near.Reject. They need no check, because some element of quotas would refuse first (splitQuotas).
	slackQuotas []quota
	hasTargeted bool // some offered publish is for only a subset of the subscriptions
	firstOffer  int  // the index in Ingest.proposedPublishes of the first offered publish or part
	keys        batchKeys
	ageLimit    *shard.AgeLimit // nil until first needed; see Ingest.ageLimitFor
	// A message that a broker rule or forwarding rule brings in may have to wait unless some subscription has room for it
	// (Ingest.hasRoom). withRoom is the subscription that had room for the previous such message. The next message tries withRoom
	// first, which usually saves searching the feed's subscriptions.
	withRoom *shard.Cursor

	byName map[subscriptionName]uint64 // the feed's subscriptions; nil until offerEcho needs the map
	// ruleQuotas holds quotas, by subscription ID, for the messages of broker rules and forwarding rules. Ingest.hasRoom adds one
	// when a last-value subscription looks full, to check whether the message fits once replaced messages are subtracted.
	ruleQuotas map[uint64]*quota

	// The remaining fields are used only in an address's unfiltered feed, which has no selector or pattern.
	selected         []*batchFeed  // the address's feeds with a selector or a matching pattern
	producer, scoped model.Digest  // the last argument and result of scopeProducer
	self             [1]*batchFeed // the array behind the result of asSlice
	selectedLoaded   bool
	queueLoaded      bool
	queue            uint64 // the cached result of queueOn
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

// find returns the feed with the given ID, which must be t itself or one of t.selected. t is an address's unfiltered feed.
func (t *batchFeed) find(id uint64) *batchFeed {
	for _, s := range t.selected {
		if s.ID == id {
			return s
		}
	}
	return t
}

// batchFeeds holds the feeds of one batch. Several addresses can share the feed of a pattern.
type batchFeeds map[shard.View]*batchFeed

// feedsOn adds all feeds of an address to the batch. It returns the unfiltered feed, whose field selected lists the other feeds.
func (in *Ingest) feedsOn(feeds batchFeeds, address string) *batchFeed {
	t := in.unfilteredFeed(feeds, address)
	if !t.selectedLoaded {
		t.selectedLoaded = true
		filtered, compared := in.cfg.Machine.FilteredFeeds(address)
		for i := range filtered {
			t.selected = append(t.selected, in.addFeed(feeds, &filtered[i]))
			in.work += work.List(filtered[i].Address) + work.List(filtered[i].AllAddresses)
		}
		in.work += work.Times(compared, work.Segment) // Comparing a pattern is work even if the pattern does not match.
		in.work += work.Times(len(t.selected), work.ViewLookup+work.Address(address))
	}
	return t
}

// unfilteredFeed is like feedsOn, but does not look up the address's other feeds.
func (in *Ingest) unfilteredFeed(feeds batchFeeds, address string) *batchFeed {
	view := shard.Unfiltered(address)
	if t := feeds[view]; t != nil {
		return t
	}
	stored, _ := in.cfg.Machine.FindFeed(view)
	stored.View = view // FindFeed returns no view if the feed does not exist, but addFeed needs the view as a key.
	return in.addFeed(feeds, &stored)
}

// addFeed returns the batchFeed for a stored feed, and adds it to the batch if necessary.
func (in *Ingest) addFeed(feeds batchFeeds, stored *shard.Feed) *batchFeed {
	t := feeds[stored.View]
	if t == nil {
		t = &batchFeed{ID: stored.ID, Head: stored.Head, view: stored.View, cursors: stored.Cursors}
		t.largestMessage = stored.LargestMessage
		feeds[stored.View] = t
		in.proposedFeeds = append(in.proposedFeeds, t)
	}
	return t
}

// loadLimits prepares t for admitting publishes. It finds the subscriptions that the offered publishes may take to a limit, and
// creates a quota for each such subscription that has overflow reject.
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
	// splitQuotas picks the few quotas that need checking, and assumes that all backlogs grow alike. Quotas with last-value
	// bypass it, because there a new message may replace an older message instead of growing the backlog.
	var withLastValue []quota
	for i := range t.near.Reject {
		cur := &t.near.Reject[i]
		q := quota{cur: cur, backlog: b.Remaining(cur.Sub, cur.Backlog).Add(reserved), updates: in.cfg.LastValues.Forecast(b, cur)}
		if q.updates != nil {
			withLastValue = append(withLastValue, q)
		} else {
			t.quotas = append(t.quotas, q)
		}
	}
	// A targeted publish grows only some of the backlogs, so with such a publish every quota must be checked.
	if !t.hasTargeted {
		t.quotas, t.slackQuotas = splitQuotas(t.quotas)
	}
	t.quotas = append(t.quotas, withLastValue...)
}

// chargeLimits accounts for the processor time spent on visiting the subscriptions that are near a limit. A batch visits them
// once per feed, however many messages it has, so this time does not count toward the batch's own bound, work.MaxBatch. Instead,
// it is charged to the publisher of the feed's first publish in the batch. Publishers take turns (work.Turns), and the charge
// shortens that publisher's turn.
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

// queueOn returns the subscription ID of the queue on t's address, or 0. The search visits all subscriptions of the address, so
// the result is cached for the batch.
func (in *Ingest) queueOn(t *batchFeed) uint64 {
	if !t.queueLoaded {
		t.queueLoaded = true
		t.queue, _ = in.cfg.Machine.QueueOn(t.view.Address)
	}
	return t.queue
}
