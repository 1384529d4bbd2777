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

// feedSelector is the parsed selector of a topic. All subscriptions with the same address and selector share one topic,
// so each selector is evaluated once per message.
type feedSelector struct {
	parsed    *selector.Selector // nil if it cannot be parsed; it then matches everything
	unmatched uint64             // messages that it has rejected in this epoch
}

// match sets the topics that would store a publish: the unfiltered one, and then the others that select it.
func (in *Ingest) match(p *publish) {
	p.into = p.feed.asSlice()
	if len(p.feed.selected) > 0 {
		p.into = in.appendSelected(slices.Clone(p.into), p)
		in.work += p.storeWork()
	}
	// Each subscription with last-value may drop a message. The size of the batch bounds that work for a topic's first.
	drops := 0
	for _, t := range p.into {
		drops += max(in.cfg.LastValues.Subscribers(t.ID)-1, 0)
	}
	if drops > 0 && in.parseValueKey(p) != (model.Digest{}) {
		in.work += work.Times(drops, work.Record)
	}
	// A message that is too large for some subscriptions costs a drop in each of them, and a check in all the others.
	for _, t := range p.into {
		if tooSmall := len(in.tooSmallFor(p, t)); tooSmall > 0 {
			in.work += work.Times(tooSmall, work.Record) + work.Times(t.cursors, work.Recipient)
		}
	}
}

// offer counts a matched publish toward its topics. Call it before the publish or its part joins proposedPublishes.
func (in *Ingest) offer(p *publish) {
	for _, t := range p.into {
		if t.offered.Messages == 0 {
			t.firstOffer = len(in.proposedPublishes)
		}
		t.offered = t.offered.Add(p.sizeIn(t))
		in.offerEcho(p, t)
		if p.item.TargetSub != 0 {
			t.hasTargeted = true
			in.work += work.Times(t.cursors-1, work.Record) // all other subscriptions drop it
		}
		if p.isDeadLetterCopy(t) {
			t.hasTargeted = true
			in.work += work.Times(t.cursors, work.Record) // each subscription may have to drop it
		}
	}
	if p.item.Key != nil {
		in.keys += len(p.into)
	}
}

// appendSelected appends the topics whose selector matches a publish. A malformed message matches all, because storing
// it is safer than losing it. So does a targeted message, which resolveTarget narrows down later.
func (in *Ingest) appendSelected(into []*batchFeed, p *publish) []*batchFeed {
	var head amqp.Sections
	var message selector.Message
	var err error
	scanned := false
	for _, t := range p.feed.selected {
		if t.view.Selector == "" {
			// This is the topic of a pattern that has no selector.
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

// selectorOf parses a topic's selector once per epoch. Meta has validated it, so it fails only for the syntax of a newer
// version.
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

// Unmatched returns how many messages a topic's selector has rejected in this epoch.
func (in *Ingest) Unmatched(feed uint64) uint64 {
	if s := in.selectors[feed]; s != nil {
		return s.unmatched
	}
	return 0
}

// ForgetSelector must be called when a topic is deleted, or gets another selector.
func (in *Ingest) ForgetSelector(feed uint64) { delete(in.selectors, feed) }

// filteredFeeds lists the topics, except for the unfiltered one, that store the publish.
func (p *publish) filteredFeeds() (feeds []shard.FilteredFeed) {
	for _, t := range p.into {
		if t != p.feed {
			feeds = append(feeds, shard.FilteredFeed{Feed: t.ID})
		}
	}
	return feeds
}

// storeWork returns the work of storing a matched publish in all but the first of its topics.
func (p *publish) storeWork() time.Duration {
	each := work.Record + work.Address(p.item.Address)
	if p.item.Key != nil {
		each += work.Record
	}
	total := work.Times(max(len(p.into)-1, 0), each)
	for _, t := range p.into {
		total += work.List(t.view.Address) // Apply matches the address again, also for the first topic
	}
	return total
}
