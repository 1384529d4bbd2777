package ingest

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file finds the feeds that store a published message. A feed is the log of stored messages for one address or pattern, with
// an optional selector. The address's unfiltered feed has neither a pattern nor a selector, and all other feeds are filtered.
//
// The functions also add their estimate of the message's processor time to Ingest.work, which limits how much one batch takes;
// see package work.

// feedSelector is the parsed selector of a feed. All subscriptions with the same address and selector share one feed, so each
// selector is evaluated once per message.
type feedSelector struct {
	parsed    *selector.Selector // nil if the selector cannot be parsed; every message then matches
	unmatched uint64             // messages that the selector has rejected in this epoch
}

// match sets p.into to the feeds that would store a publish: the unfiltered feed first, and then the filtered feeds that select
// the message.
func (in *Ingest) match(p *publish) {
	p.into = p.feed.asSlice()
	if len(p.feed.selected) > 0 {
		p.into = in.appendSelected(slices.Clone(p.into), p)
		in.work += p.storeWork()
	}
	// In each subscription with the setting last-value, the publish may replace (drop) an older message with the same key. Count
	// these drops as work. The first drop in each feed is not counted, because the bound on the batch's size already limits the
	// cost of one drop per stored message.
	drops := 0
	for _, t := range p.into {
		drops += max(in.cfg.LastValues.Subscribers(t.ID)-1, 0)
	}
	if drops > 0 && in.parseValueKey(p) != (model.Digest{}) {
		in.work += work.Times(drops, work.Record)
	}
	// If the message is too large for some subscriptions of a feed, each of these subscriptions records a drop. The message then
	// goes to only some of the feed's subscriptions, so also count the work of checking each one as a recipient.
	for _, t := range p.into {
		if tooSmall := len(in.tooSmallFor(p, t)); tooSmall > 0 {
			in.work += work.Times(tooSmall, work.Record) + work.Times(t.cursors, work.Recipient)
		}
	}
}

// offer adds a matched publish to batchFeed.offered of each of its feeds. That total is how much the feed grows if every publish
// of the batch is admitted.
//
// Call offer before appending the publish, or the transaction part that contains it, to in.proposedPublishes. For a feed's first
// publish, offer sets batchFeed.firstOffer to len(in.proposedPublishes), which must be the index that the publish will get.
func (in *Ingest) offer(p *publish) {
	for _, t := range p.into {
		if t.offered.Messages == 0 {
			t.firstOffer = len(in.proposedPublishes)
		}
		t.offered = t.offered.Add(p.sizeIn(t))
		in.offerEcho(p, t)
		if p.item.TargetSub != 0 {
			t.hasTargeted = true
			// The message is for one subscription, so all other subscriptions of the feed drop it.
			in.work += work.Times(t.cursors-1, work.Record)
		}
		if p.isDeadLetterCopy(t) {
			t.hasTargeted = true
			// The message is a dead letter, and t is the feed of a pattern that matches the dead-letter address. Any subscription
			// of t may have to drop its copy; see Ingest.recipients.
			in.work += work.Times(t.cursors, work.Record)
		}
	}
	if p.item.Key != nil {
		in.keys += len(p.into)
	}
}

// appendSelected appends the feeds whose selector matches a publish. A malformed message matches all feeds, because storing a
// message is safer than losing it. A message for one particular subscription (TargetSub) also matches all feeds, and
// resolveTarget later narrows the list to that subscription's feed.
func (in *Ingest) appendSelected(into []*batchFeed, p *publish) []*batchFeed {
	var head amqp.Sections
	var message selector.Message
	var err error
	scanned := false
	for _, t := range p.feed.selected {
		if t.view.Selector == "" {
			// This is the feed of a pattern that has no selector.
			into = append(into, t)
			continue
		}
		if !scanned {
			_, err = head.ScanHead(p.item.Payload)
			message = selector.NewMessage(&head)
			scanned = true
		}
		if t.selector == nil {
			t.selector = in.selectorOf(t)
		}
		if s := t.selector; err != nil || s.parsed == nil || p.item.TargetSub != 0 || s.parsed.MatchFrom(p.item.Client, &message) {
			into = append(into, t)
		} else {
			s.unmatched++
		}
	}
	in.work += message.Work()
	return into
}

// selectorOf parses a feed's selector once per epoch (period of leadership). The meta group has validated the selector, so
// parsing fails only for syntax from a newer version.
func (in *Ingest) selectorOf(t *batchFeed) *feedSelector {
	s := in.selectors[t.ID]
	if s != nil {
		return s
	}
	s = new(feedSelector)
	if parsed, err := selector.Parse(t.view.Selector); err == nil {
		s.parsed = parsed
	} else {
		in.cfg.Log.Error("cannot parse a selector; its subscriptions get all messages of the address",
			"address", t.view.Address, "selector", t.view.Selector, "error", err)
	}
	in.selectors[t.ID] = s
	return s
}

// Unmatched returns how many messages a feed's selector has rejected in this epoch.
func (in *Ingest) Unmatched(feed uint64) uint64 {
	if s := in.selectors[feed]; s != nil {
		return s.unmatched
	}
	return 0
}

// ForgetSelector discards a feed's parsed selector. It must be called when the feed is deleted, or gets another selector.
func (in *Ingest) ForgetSelector(feed uint64) { delete(in.selectors, feed) }

// filteredFeeds lists the feeds that store the publish, except for the unfiltered feed.
func (p *publish) filteredFeeds() (feeds []shard.FilteredFeed) {
	for _, t := range p.into {
		if t != p.feed {
			feeds = append(feeds, shard.FilteredFeed{Feed: t.ID})
		}
	}
	return feeds
}

// storeWork returns the work of storing a matched publish in all feeds but the first.
func (p *publish) storeWork() time.Duration {
	each := work.Record + work.Address(p.item.Address)
	if p.item.Key != nil {
		each += work.Record
	}
	total := work.Times(max(len(p.into)-1, 0), each)
	for _, t := range p.into {
		// If a feed's view is a list of addresses, the state machine searches that list for the message's address when it stores
		// the message. Unlike the work above, this search is counted for the first feed too.
		total += work.List(t.view.Address)
	}
	return total
}
