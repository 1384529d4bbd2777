package shard

import (
	"fmt"
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// command generates a random command from the model. Like a leader's, its ranges are consistent, but often stale.
func (h *history) command() Command {
	var c Command
	often := func(n int, part func(*Command)) {
		for h.rng.IntN(n) == 0 {
			part(&c)
		}
	}
	often(10, h.openStream)
	often(60, func(c *Command) { c.DeleteStream = append(c.DeleteStream, h.anyStream()) })
	before := len(c.CreateCursor)
	often(6, h.createCursor)
	if len(h.model.cursors) == 0 && len(c.CreateCursor) == before {
		h.createCursor(&c)
	}
	often(25, func(c *Command) { c.DeleteCursor = append(c.DeleteCursor, h.anySub()) })
	often(8, func(c *Command) { c.SetLimits = append(c.SetLimits, SetLimits{h.anySub(), h.limits()}) })
	often(6, func(c *Command) {
		c.Attach = append(c.Attach, &Attach{Sub: h.anySub(), Gen: h.rng.Uint64N(30), Router: fmt.Sprint("r", h.rng.IntN(3)),
			Incarnation: h.rng.Uint64N(3), HighWaterMark: h.rng.Uint64N(h.model.seq + 100)})
	})
	often(10, func(c *Command) {
		c.Detach = append(c.Detach, &Detach{Sub: h.anySub(), Gen: h.rng.Uint64N(30),
			HighWaterMark: (h.model.seq + h.rng.Uint64N(100)) * h.rng.Uint64N(2)})
	})
	often(25, func(c *Command) { c.Share = append(c.Share, h.anySub()) })
	often(5, func(c *Command) {
		c.JoinShared = append(c.JoinShared, &JoinShared{Sub: h.anySub(), Router: fmt.Sprint("r", h.rng.IntN(3)),
			Incarnation: h.rng.Uint64N(3), HighWaterMark: h.rng.Uint64N(h.model.seq + 100)})
	})
	often(6, func(c *Command) {
		c.LeaveShared = append(c.LeaveShared, &LeaveShared{Sub: h.anySub(), Router: fmt.Sprint("r", h.rng.IntN(3)),
			Incarnation: h.rng.Uint64N(3), HighWaterMark: (h.model.seq + h.rng.Uint64N(100)) * h.rng.Uint64N(2)})
	})
	often(6, func(c *Command) {
		c.AckRefusals = append(c.AckRefusals, &AckRefusals{Stream: h.anyStream(), Through: h.rng.Uint64N(60)})
	})
	often(2, func(c *Command) { c.Ack = append(c.Ack, h.ack()) })
	often(3, func(c *Command) {
		sub := h.anySub()
		if seqs := h.positions(sub); len(seqs) > 0 {
			last := [...]uint32{0, 0, 0, 0, FlagRejected, FlagExhausted}[h.rng.IntN(6)]
			c.FailDelivery = append(c.FailDelivery, FailDelivery{sub, seqs[h.rng.IntN(len(seqs))], 5, uint32(1+h.rng.IntN(4)) | last, 7})
		}
	})
	often(4, func(c *Command) {
		sub := h.anySub()
		if seqs := h.positions(sub); len(seqs) > 0 {
			c.Annotate = append(c.Annotate, &Annotate{Sub: sub, Seq: seqs[h.rng.IntN(len(seqs))],
				Annotations: fmt.Append(nil, h.rng.IntN(1000))})
		}
	})
	often(5, func(c *Command) { c.Rejected = append(c.Rejected, h.ack()) })
	often(4, func(c *Command) { c.Drop = append(c.Drop, h.drop()) })
	often(3, func(c *Command) {
		c.AckGap = append(c.AckGap, h.ackGap(h.anySub(), h.a.index-min(h.a.index, h.rng.Uint64N(12))))
	})
	often(4, func(c *Command) { c.ResumeCursor = append(c.ResumeCursor, h.anySub()) })
	often(5, func(c *Command) {
		c.RaiseHighWaterMark = append(c.RaiseHighWaterMark,
			&RaiseHighWaterMark{Sub: h.anySub(), HighWaterMark: h.rng.Uint64N(h.model.seq + 100)})
	})
	often(3, h.trim)
	often(10, func(c *Command) {
		c.AbortUpload = append(c.AbortUpload, UploadID{h.anyStream(), 1 + h.rng.Uint64N(5)})
	})
	often(6, h.deletePages)
	often(8, func(c *Command) { c.SetStatus = append(c.SetStatus, SetStatus{h.anySub(), h.status()}) })
	often(20, func(c *Command) {
		c.Rename = append(c.Rename, &Rename{Sub: h.anySub(), Name: fmt.Append(nil, "m", h.rng.IntN(9))})
	})
	often(5, h.editDrops)
	switch {
	case h.rng.IntN(2) == 0 && h.redeliver(&c):
		// A command with copies has no publishes.
	case h.rng.IntN(4) == 0:
		h.transactions(&c)
	default:
		h.publish(&c)
	}
	for range h.rng.IntN(5) {
		h.part(&c)
	}
	h.replay(&c)
	return c
}

// part adds a part, usually the upload's next one. Unlike a router, it reuses upload numbers.
func (h *history) part(c *Command) {
	p := Part{Stream: h.anyStream(), Upload: 1 + h.rng.Uint64N(5), Payload: make([]byte, 1+h.rng.IntN(100))}
	p.Payload[0] = byte(h.rng.IntN(256))
	if l := h.model.streams[p.Stream]; l != nil {
		p.Offset = uint64(l.uploads[p.Upload].bytes())
	}
	if i := len(c.Part) - 1; i >= 0 && h.rng.IntN(3) == 0 {
		p.Stream, p.Upload, p.Offset = c.Part[i].Stream, c.Part[i].Upload, c.Part[i].Offset+uint64(len(c.Part[i].Payload))
	}
	if h.rng.IntN(8) == 0 {
		p.Offset = h.rng.Uint64N(200)
	}
	c.Part = append(c.Part, p)
}

// upload may attach an upload to p, usually with the right size. It returns false if the size is wrong.
func (h *history) upload(c *Command, p *StreamPublish) bool {
	l := h.model.streams[p.Stream]
	if l == nil || h.rng.IntN(2) == 0 {
		return true
	}
	p.Upload = 1 + h.rng.Uint64N(5)
	bytes := uint64(l.uploads[p.Upload].bytes())
	if slices.ContainsFunc(c.AbortUpload, func(x UploadID) bool { return x.Stream == p.Stream && x.Upload == p.Upload }) ||
		slices.ContainsFunc(c.Publish, func(x StreamPublish) bool { return x.Stream == p.Stream && x.Upload == p.Upload }) {
		bytes = 0 // the upload may be gone by the time that p is applied
		p.Upload = 0
	}
	p.TailSize = bytes
	if h.rng.IntN(10) == 0 {
		p.TailSize++
	}
	return p.TailSize == bytes
}

func (h *history) anySub() uint64 {
	subs := slices.Sorted(maps.Keys(h.model.cursors))
	if len(subs) == 0 || h.rng.IntN(20) == 0 {
		return 1 + h.rng.Uint64N(h.subs+1)
	}
	return subs[h.rng.IntN(len(subs))]
}

func (h *history) anyStream() uint64 { return 1 + h.rng.Uint64N(h.model.streamID+1) }

func (h *history) openStream(c *Command) {
	c.OpenStream = append(c.OpenStream, &OpenStream{Router: fmt.Sprint("r", h.rng.IntN(3)), Incarnation: h.rng.Uint64N(2)})
}

func (h *history) createCursor(c *Command) {
	sub := h.anySub() // sometimes an existing subscription, possibly with another view
	if h.rng.IntN(5) != 0 {
		h.subs++
		sub = h.subs
	}
	if k := h.model.cursors[sub]; k == nil && sub != h.subs {
		return // IDs of deleted subscriptions are never reused
	}
	x := CreateCursor{Sub: sub, Address: h.pattern(), Selector: h.selector(), Limits: h.limits(), Owner: "o", Name: fmt.Sprint("n", sub)}
	if h.rng.IntN(5) == 0 {
		x.Owner, x.Selector, x.Address = model.RetentionOwner, "", [...]string{"t.#", x.Address}[h.rng.IntN(2)]
	}
	c.CreateCursor = append(c.CreateCursor, x)
}

func (h *history) address() string { return [...]string{"t", "t.a", "t.b"}[h.rng.IntN(3)] }

// pattern returns an address or a pattern to subscribe to.
func (h *history) pattern() string {
	if h.rng.IntN(4) == 0 {
		return [...]string{"t.*", "t.#", "t.*,t.a", "t,t.b"}[h.rng.IntN(4)]
	}
	return h.address()
}

func (h *history) selector() string { return [...]string{"", "", "x = 1", "y = 2"}[h.rng.IntN(4)] }

// addFilteredFeeds adds matching selector feeds to p, and sometimes an invalid one.
func (h *history) addFilteredFeeds(p *StreamPublish) {
	feeds, _ := h.a.FilteredFeeds(p.Address)
	for _, t := range feeds {
		if h.rng.IntN(2) == 0 {
			p.FilteredFeeds = append(p.FilteredFeeds, FilteredFeed{Feed: t.ID})
		}
	}
	if h.rng.IntN(20) == 0 {
		p.FilteredFeeds = append(p.FilteredFeeds, FilteredFeed{Feed: 1 + h.rng.Uint64N(h.model.feedID+3)})
	}
}

// spans picks unordered ranges of a subscription's feed, mostly single messages near its floor.
func (h *history) spans(sub uint64) []Range {
	k := h.model.cursors[sub]
	if k == nil || len(k.feed.messages) == k.start {
		return nil
	}
	var out []Range
	for range 1 + h.rng.IntN(4) {
		n := len(k.feed.messages)
		from := h.rng.IntN(n)
		if p := k.pending(); len(p) > 0 && h.rng.IntN(4) != 0 {
			from = slices.IndexFunc(k.feed.messages, func(x modelMessage) bool { return x.seq == p[0] })
			from = min(n-1, from+h.rng.IntN(4)*h.rng.IntN(3))
		}
		through := from
		if h.rng.IntN(3) == 0 {
			through = min(n-1, from+h.rng.IntN(8))
		}
		out = append(out, h.stretch(k.feed, from, through))
	}
	return out
}

// stretch returns the range of the given messages, with bounds that may lie between messages.
func (h *history) stretch(t *modelFeed, from, through int) Range {
	r := t.span(from, through)
	low, high := t.begin+1, r.Through
	if from > 0 {
		low = t.messages[from-1].seq + 1
	}
	if through+1 < len(t.messages) {
		high = t.messages[through+1].seq - 1
	}
	if h.rng.IntN(3) == 0 {
		r.From -= h.rng.Uint64N(r.From - low + 1)
		r.Through += h.rng.Uint64N(high - r.Through + 1)
	}
	return r
}

func (h *history) status() SubscriptionStatus {
	return SubscriptionStatus{Paused: h.rng.Int64N(2) * h.rng.Int64N(1000), Version: h.rng.Uint64N(2) * h.rng.Uint64N(9),
		Removed: h.rng.IntN(3) == 0, AtLimit: h.rng.IntN(2) == 0, AtMaxAge: h.rng.IntN(4) == 0, DiskLimit: 1000 * h.rng.Uint64N(3)}
}

func (h *history) ack() Ack {
	sub := h.anySub()
	return Ack{Sub: sub, Ranges: h.spans(sub)}
}

func (h *history) drop() Drop {
	sub := h.anySub()
	cause := 1 + model.Cause(h.rng.IntN(int(model.NumCauses)-1))
	if k := h.model.cursors[sub]; k != nil && k.suspendCause != 0 && cause == model.CauseElsewhere {
		// A suspended cursor learns that a message is for another one only in the command that stores it.
		cause = model.CauseOperator
	}
	return Drop{Sub: sub, Cause: cause, Ranges: h.spans(sub)}
}

// positions returns the seqs of the messages that a subscription has received.
func (h *history) positions(sub uint64) []uint64 {
	k := h.model.cursors[sub]
	if k == nil {
		return nil
	}
	var seqs []uint64
	for _, x := range k.feed.messages[k.start:] {
		seqs = append(seqs, x.seq)
	}
	return seqs
}

// trim adds trims of trimmable or arbitrary ranges.
func (h *history) trim(c *Command) {
	t := h.model.feeds[View{Address: h.pattern(), Selector: h.selector()}]
	if t == nil || len(t.messages) == 0 {
		return
	}
	list := trimmable(h.a.Machine, t.id)
	switch n := len(list); {
	case h.rng.IntN(3) == 0 || n == 0:
		from := h.rng.IntN(len(t.messages))
		list = []Range{h.stretch(t, from, from+h.rng.IntN(len(t.messages)-from))}
	default:
		list = list[h.rng.IntN(n):]
	}
	for _, r := range list {
		c.Trim = append(c.Trim, Trim{Feed: t.id, Range: r})
	}
}

// publish adds publishes, some out of order or repeated, and evictions of the stored ones.
func (h *history) publish(c *Command) {
	f := h.a.NewProjection()
	for _, x := range c.CreateCursor {
		f.CreateCursor(x.Sub, x.view())
	}
	for _, sub := range c.DeleteCursor {
		f.DeleteCursor(sub)
	}
	next := make(map[uint64]uint64)
	deleted := make(map[uint64]bool)
	for _, id := range c.DeleteStream {
		deleted[id] = true
	}
	stored := make(map[View][]Range)
	for range h.rng.IntN(6) {
		stream := h.anyStream()
		if stream > h.model.streamID && len(c.OpenStream) > 0 {
			continue // this command may open it
		}
		l := h.model.streams[stream]
		p := StreamPublish{Stream: stream, Number: h.rng.Uint64N(10), Address: h.address(), Payload: make([]byte, h.rng.IntN(200))}
		if h.rng.IntN(3) == 0 {
			p.Expiry = Expiry{TTL: h.rng.Uint32N(5000)}
		}
		valid := l != nil && !deleted[stream]
		if valid {
			last := max(l.last, next[stream])
			p.Number = last + 1
			if h.rng.IntN(8) == 0 {
				p.Number = last + h.rng.Uint64N(4) - min(last, h.rng.Uint64N(3))
			}
			if valid = p.Number == last+1; valid {
				next[stream] = p.Number
			}
		}
		switch h.rng.IntN(10) {
		case 0:
			p.Decision, p.Refusal = DecisionRefuse, &pb.Refusal{Condition: "c", Reason: 1, Used: h.rng.Uint64N(100)}
		case 1:
			p.Decision = DecisionNoSubscribers
		case 2:
			p.Decision = DecisionVoid
		case 3:
			p.Decision = DecisionDuplicate
		case 4:
			p.Decision = DecisionStoreSelected
		}
		h.maybeAddKey(&p)
		h.addFilteredFeeds(&p)
		complete := h.upload(c, &p)
		c.Publish = append(c.Publish, p)
		if size := len(p.Payload) + int(p.TailSize); valid &&
			(p.Decision == DecisionStore || p.Decision == DecisionStoreSelected) && complete {
			views := []View{Unfiltered(p.Address)}
			if p.Decision == DecisionStoreSelected {
				views = nil
			}
			for _, k := range h.model.targets(p) {
				if v := k.feed.view; v != Unfiltered(p.Address) {
					views = append(views, v)
				}
			}
			before := f.seq
			for _, v := range views {
				if f.feed(v).cursors > 0 {
					f.seq = before // all feeds use the same seq
					at, _ := f.Append(v, size)
					stored[v] = append(stored[v], SingleRange(at.Seq, at.Totals, size))
				}
			}
		}
	}
	for _, sub := range slices.Sorted(maps.Keys(h.model.cursors)) {
		k := h.model.cursors[sub]
		if list := stored[k.feed.view]; len(list) > 0 && h.rng.IntN(4) == 0 && !slices.Contains(c.DeleteCursor, k.sub) {
			c.Evict = append(c.Evict, Drop{Sub: k.sub, Cause: model.CauseMaxMessages,
				Ranges: []Range{over(list[0], list[h.rng.IntN(len(list))])}})
		}
	}
	for _, sub := range slices.Sorted(maps.Keys(h.model.cursors)) {
		if h.rng.IntN(12) == 0 {
			h.suspend(c, h.model.cursors[sub], stored[h.model.cursors[sub].feed.view])
		}
		// A requeued dead letter is only for one subscription. It may follow the suspension.
		if list := stored[h.model.cursors[sub].feed.view]; len(list) > 0 && h.rng.IntN(6) == 0 {
			c.Evict = append(c.Evict, Drop{Sub: sub, Cause: model.CauseElsewhere, Ranges: []Range{list[h.rng.IntN(len(list))]}})
		}
	}
}

// suspend suspends a cursor at a position after everything that it will have settled.
func (h *history) suspend(c *Command, k *modelCursor, stored []Range) {
	last := k.suspendedAt // in case this command resumes it
	for seq := range k.settled {
		last = max(last, seq)
	}
	for _, list := range [][]Ack{c.Ack, c.Rejected} {
		for _, x := range list {
			for _, r := range x.Ranges {
				last = max(last, r.Through)
			}
		}
	}
	for _, x := range slices.Concat(c.Drop, c.Evict) {
		for _, r := range x.Ranges {
			last = max(last, r.Through)
		}
	}
	positions := []Position{{Seq: k.feed.head(), Totals: k.feed.total()}}
	for i := range k.feed.messages[k.start:] {
		x := k.feed.span(k.start+i, k.start+i)
		positions = append(positions, x.end())
	}
	for _, x := range stored {
		positions = append(positions, x.end())
	}
	if slices.Contains(c.ResumeCursor, k.sub) {
		last = max(last, k.feed.head())
	}
	positions = slices.DeleteFunc(positions, func(p Position) bool { return p.Seq < last })
	if len(positions) > 0 {
		c.SuspendCursor = append(c.SuspendCursor,
			SuspendCursor{Sub: k.sub, Cause: model.CauseMaxMessages + model.Cause(h.rng.IntN(2)),
				At: positions[h.rng.IntN(len(positions))]})
	}
}

// ackGap acknowledges the drops up to an entry. The model does not know how the drops within one entry are ordered.
func (h *history) ackGap(sub, entry uint64) *AckGap {
	x := &AckGap{Sub: sub}
	if k := h.model.cursors[sub]; k != nil {
		for _, drop := range k.unacked {
			if drop.entry <= entry {
				x.Version = drop.version
			}
		}
	}
	return x
}
