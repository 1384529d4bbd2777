package shard

import (
	"cmp"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
)

// This file stores a published message for every subscription whose address, pattern or selector matches the message.
//
// A View is what a subscription asks for: an address or pattern, with an optional selector. Each View has its own feed, which is
// the log of the matching messages (see View for an example). A feed counts only these messages and their bytes, so the code that
// enforces limits, reports gaps or trims a feed needs no knowledge of selectors or patterns. A subscription that rarely matches
// also pins only the matching messages on disk. The leader evaluates the selectors and lists the matching feeds in the command,
// so Apply never parses a message.
//
// A feed is only an index. A message has a record in every matching feed, because feeds are trimmed independently. All of these
// records have the same seq (sequence number) and point to the same payload. For a large message, the payload is only the
// beginning. The rest, called the tail or the parts, is stored separately. The records share the tail, which is reference counted
// and is deleted with the last record.

// filtered reports whether the view is anything other than all messages of a single address, for example because it has a
// selector or a pattern.
func (v View) filtered() bool { return v != Unfiltered(v.Address) || model.IsPattern(v.Address) }

// compare orders views by address, selector and subscription.
func (v View) compare(w View) int {
	return cmp.Or(strings.Compare(v.Address, w.Address), strings.Compare(v.Selector, w.Selector), cmp.Compare(v.Sub, w.Sub))
}

// FilteredFeeds returns the feeds that may store a message published to address, sorted by ID. These are the feeds with a
// selector on the address or with a matching pattern, but not the address's unfiltered feed. It also returns the cost of the
// search, in address segments compared.
func (m *Machine) FilteredFeeds(address string) (list []Feed, compared int) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	var found []*feed
	compared = m.filteredFeeds.Each(address, func(feeds []*feed) bool {
		found = append(found, feeds...)
		return true
	})
	slices.SortFunc(found, func(a, b *feed) int { return cmp.Compare(a.id, b.id) })
	// A view may list several addresses or patterns. Its feed is found once for each one that matches, so remove the duplicates.
	for _, t := range slices.Compact(found) {
		if t.selects(address) {
			list = append(list, t.describe())
		}
	}
	return list, compared
}

// selects reports whether t is one of the address's FilteredFeeds.
func (t *feed) selects(address string) bool {
	return t.view != Unfiltered(address) && model.Subscribes(t.view.Address, address)
}

// addFeed adds t to the Machine's indexes of feeds.
func (m *Machine) addFeed(t *feed) {
	m.feeds[t.view] = t
	m.feedsByID[t.id] = t
	m.changes.add(t)
	if t.view.filtered() {
		for address := range model.Elements(t.view.Address) {
			list, _ := m.filteredFeeds.Get(address)
			m.filteredFeeds.Set(address, append(list, t))
		}
	}
}

func (m *Machine) removeFeed(t *feed) {
	delete(m.feeds, t.view)
	delete(m.feedsByID, t.id)
	m.nonEmptyFeeds.delete(t.id)
	delete(m.postponingFeeds, t.id)
	m.changes.remove(t)
	for address := range model.Elements(t.view.Address) {
		list, _ := m.filteredFeeds.Get(address)
		if list = slices.DeleteFunc(list, func(o *feed) bool { return o == t }); len(list) > 0 {
			m.filteredFeeds.Set(address, list)
		} else {
			m.filteredFeeds.Delete(address)
		}
	}
}

// isDuplicate reports whether any feed of the address has stored a message with key k for a subscription that still exists.
func (m *Machine) isDuplicate(address string, k *DedupKey) bool {
	found := m.feeds[Unfiltered(address)].isDuplicate(k)
	m.filteredFeeds.Each(address, func(feeds []*feed) bool {
		found = found || slices.ContainsFunc(feeds, func(t *feed) bool { return t.isDuplicate(k) })
		return !found
	})
	return found
}

// target is a feed that stores the current publish. A feed remembers message IDs for deduplication in batches, called pages
// (dedupPage). If target.page is nonzero, the publish's ID starts a new page in this feed, and target.page says how long that
// page's IDs are remembered.
type target struct {
	feed *feed
	page DedupWindow
}

// findTargets fills ac.targets with the address's unfiltered feed, followed by an entry for each of p.FilteredFeeds. An entry's
// feed is nil if that feed does not store the message. The result is the number of feeds that store the message.
func (ac *applyContext) findTargets(p *StreamPublish) (n int) {
	ac.targets = append(ac.targets[:0], target{})
	// The leader chooses DecisionStoreSelected instead of DecisionStore if only p.FilteredFeeds are to store the message.
	if own := ac.unfilteredFeed(p.Address); own != nil && p.Decision == DecisionStore {
		ac.targets[0].feed = own
		n++
	}
	if ac.targets[0].feed != nil && p.Key != nil {
		ac.targets[0].page = p.Key.Page
	}
	// last is the ID of the last valid feed in p.FilteredFeeds. The IDs must increase, because a feed that is listed twice would
	// otherwise store the same seq twice.
	last := uint64(0)
	for _, x := range p.FilteredFeeds {
		k := target{feed: ac.m.feedsByID[x.Feed], page: x.Page}
		if k.feed != nil && k.feed.id > last && k.feed.selects(p.Address) {
			last = k.feed.id
		} else {
			// The feed has been deleted, or the entry is invalid. The entry keeps its slot, so that the results line up with
			// p.FilteredFeeds.
			k.feed = nil
		}
		ac.targets = append(ac.targets, k)
		if k.feed != nil {
			n++
		}
	}
	return n
}

// unfilteredFeed returns the address's unfiltered feed, or nil. Consecutive publishes usually have the same address, and comparing
// an address is much cheaper than hashing a View.
func (ac *applyContext) unfilteredFeed(address string) *feed {
	if ac.lastFeed == nil || ac.lastFeed.view.Address != address {
		ac.lastFeed = ac.m.feeds[Unfiltered(address)]
	}
	return ac.lastFeed
}

// store appends a message to all of its target feeds, and returns false if there is no such feed. parts is the message's tail.
func (ac *applyContext) store(p *StreamPublish, parts partsRef) (out PublishResult, stored bool) {
	n := ac.findTargets(p)
	if n == 0 {
		return out, false
	}
	payload := storage.NewPointer(ac.result.Index, p.PayloadOffset, p.Payload)
	ac.m.last.seq++
	if parts.id != 0 && n > 1 {
		ac.m.partRefs[parts.id] = n
	}
	if len(p.FilteredFeeds) > 0 {
		out.FilteredFeeds = make([]Location, len(p.FilteredFeeds))
	}
	for i, k := range ac.targets {
		if k.feed == nil {
			continue
		}
		ac.storeIn(k, p, payload, parts, n > 1)
		if i == 0 {
			out.Location = Location{k.feed.id, k.feed.head}
		} else {
			out.FilteredFeeds[i-1] = Location{k.feed.id, k.feed.head}
		}
	}
	return out, true
}

// shareParts records that one more message record refers to the tail with the given ID. A tail without an entry in
// Machine.partRefs has exactly one reference, so the first call sets the count to 2.
func (ac *applyContext) shareParts(id uint64) { ac.m.partRefs[id] = max(ac.m.partRefs[id], 1) + 1 }

// releaseParts drops a reference to a tail, and deletes the tail with the last reference.
func (ac *applyContext) releaseParts(id uint64) {
	switch n := ac.m.partRefs[id]; n {
	case 0:
		// A tail without an entry has exactly one reference.
		ac.deleteParts(id)
	case 2:
		// One reference remains, which needs no entry.
		delete(ac.m.partRefs, id)
	default:
		ac.m.partRefs[id] = n - 1
	}
}
