package shard

import (
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// This file has the share of rebinds in TestReplicasAgreeWithTheModelInRandomHistories.

// rebind takes a few steps toward rebinding a subscription. Any other command may come between two calls.
func (h *history) rebind() {
	if h.rng.IntN(10) == 0 {
		h.rebinding = h.anySub() // this may abandon a fork
	}
	k, other := h.model.cursors[h.rebinding], h.model.cursors[h.anySub()]
	if k == nil || other == nil || k.retains {
		return
	}
	for range h.rng.IntN(4) {
		fork, _, err := h.a.ReadFork(k.sub, 1+h.rng.IntN(300))
		if err != nil {
			h.t.Fatal(err)
		}
		view := other.feed.view
		x := &Rebind{Sub: k.sub, Address: []byte(view.Address), Selector: []byte(view.Selector), Version: h.a.index}
		h.apply(Command{Rebind: []*Rebind{x}}) // ignored while the fork is incomplete
		if fork == nil {
			id, _ := h.a.FeedOf(k.sub)
			feed, _ := h.a.Feed(id)
			h.moveInModel(k, x, feed)
			h.rebinding = 0
			return
		}
		h.apply(Command{Fork: []*Fork{fork}})
		h.model.feedID = h.a.last.feed
	}
}

// moveInModel applies a Rebind to the model. It takes only the ID, the beginning and AllAddresses from the cursor's actual feed.
func (h *history) moveInModel(k *modelCursor, x *Rebind, actual Feed) {
	old := k.feed.view
	if len(h.model.cursorsOf(k.feed)) == 1 {
		delete(h.model.feeds, old)
	} else {
		pending := k.pending()
		t := *k.feed
		t.forkOf = t.id
		t.id = actual.ID
		t.messages = slices.Clone(t.messages)
		for i := range t.messages {
			y := &t.messages[i]
			isNeeded := k.keeps(y.seq) || slices.Contains(pending, y.seq)
			y.deleted = y.deleted || (y.seq <= actual.Trimmed.Seq && !isNeeded)
			y.shared = true
		}
		k.feed = &t
	}
	k.feed.view = View{Address: string(x.Address), Selector: string(x.Selector), Sub: k.sub, FirstAddress: old.FirstAddress}
	k.feed.view.Since = h.model.seq
	k.feed.view.AllAddresses = actual.AllAddresses
	cur, _ := h.a.Cursor(k.sub)
	pending := k.pending()
	for _, y := range k.feed.messages {
		address := old.AddressOf(y.address)
		// Unlike a leader, the generator may trim messages that are kept.
		isReadable := (k.keeps(y.seq) && !y.deleted) || slices.Contains(pending, y.seq)
		// It also seeks back to before a rebind.
		if isReadable && cur.Seeks == 0 && !model.Subscribes(cur.StoredAddresses, address) {
			h.t.Fatalf("message %d of %q is readable, but not covered by %q", y.seq, address, cur.StoredAddresses)
		}
	}
	if old.Sub == 0 && !model.IsPattern(old.Address) {
		k.feed.view.FirstAddress = old.Address
	}
	h.model.feeds[k.feed.view] = k.feed
}

// compareRecordOwners checks that no message record has outlived its feed or fork.
func (h *history) compareRecordOwners() {
	owners := map[uint64]bool{}
	for id, t := range h.a.feedsByID {
		owners[id] = true
		if t.fork != nil {
			owners[t.fork.id] = h.a.cursors[t.fork.sub] != nil
		}
	}
	err := scan(h.a.state, keyMessage, func(feed, seq uint64, _ []byte) error {
		if !owners[feed] {
			return fmt.Errorf("message %d has no feed", seq)
		}
		return nil
	})
	if err != nil {
		h.t.Fatal(err)
	}
}
