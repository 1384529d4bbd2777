package meta

import (
	"cmp"
	"slices"
)

func (o *create) apply(a *applyContext) outcome {
	k := nameKeyOf(o.identity)
	has, taken := a.names[k]
	next, coming := a.replacements[k]
	switch {
	case coming:
		return outcome{code: codeNameTaken, id: next}
	case taken && has != o.replaces:
		return outcome{code: codeNameTaken, id: has}
	case !taken && o.replaces != 0:
		return outcome{code: codeNotFound} // what it was to replace is gone: whoever asks looks again
	case a.made == maxCreatesPerEntry:
		return outcome{code: codeTooEarly}
	}
	s := &Subscription{
		ID: subscriptionID(a.index, a.made), Identity: o.identity, Address: o.address, Selector: o.selector, Terminus: o.terminus,
		OperatorLimits: o.operator, ClientLimits: o.client, Limits: o.limits, LimitsVersion: a.index,
		State: Creating, DetachedAt: a.time, DetachEvent: connectionClosed, CreatedAt: a.time, CreatedBy: o.by, Replaces: o.replaces,
	}
	a.made++
	a.subs[s.ID] = s
	a.Machine.addToIndexes(s)
	a.touch(s.ID)
	return outcome{id: s.ID}
}

func (o *capture) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil || s.State != Creating && !s.isRetiring() {
		return outcome{code: codeNotFound}
	}
	if s.Retiring {
		a.change(o.id, func(s *Subscription) { s.Retiring = false })
	}
	if s.HasInterest {
		return outcome{}
	}
	var c Capture
	if had := a.interests[s.Address]; had != nil {
		c = *had
	} else {
		c = Capture{Address: s.Address, Appeared: a.index}
		a.noteCapture(s.Address)
	}
	c.Count++
	epoch := c.Appeared
	if s.Identity.Queue {
		if c.Kept++; c.Kept == 1 {
			c.KeptSince = a.index
			if c.Count > 1 {
				a.noteCapture(s.Address)
			}
		}
		epoch = c.KeptSince
	}
	a.keepCapture(&c)
	a.change(o.id, func(s *Subscription) {
		s.HasInterest, s.Epoch, s.ShardLimitsVersion = true, epoch, min(max(o.limitsKept, s.ShardLimitsVersion), s.LimitsVersion)
	})
	return outcome{}
}

// isRetiring reports whether s is a queue that will be removed, or put back into service if it is still in use.
func (s *Subscription) isRetiring() bool {
	return s.Identity.Queue && s.State == Active && (!s.HasInterest || s.Retiring)
}

func (o *markRetiring) apply(a *applyContext) outcome {
	if s := a.subs[o.id]; s == nil || s.State != Active || !s.Identity.Queue {
		return outcome{code: codeNotFound}
	}
	a.change(o.id, func(s *Subscription) { s.Retiring = true })
	return outcome{}
}

func (a *applyContext) keepCapture(c *Capture) {
	if c.Count == 0 {
		delete(a.interests, c.Address)
	} else {
		a.interests[c.Address] = c
	}
	if a.changedCaptures == nil {
		a.changedCaptures = map[string]struct{}{}
	}
	a.changedCaptures[c.Address] = struct{}{}
}

func (o *activate) apply(a *applyContext) outcome { return a.activate(o.id, 0) }

// activate makes a subscription active. One that it replaces has so many milliseconds to come back.
func (a *applyContext) activate(id uint64, keep int64) outcome {
	s := a.subs[id]
	if s == nil || s.State.ended() || !s.HasInterest {
		return outcome{code: codeNotFound}
	}
	if s.State == Active {
		return outcome{}
	}
	if s.Replaces != 0 {
		old := a.subs[s.Replaces]
		if old != nil && !old.State.ended() {
			a.startDeleting(old.ID, "replaced: the same names were attached to another address", keep)
		}
	}
	a.change(id, func(s *Subscription) {
		s.State, s.ActivatedIndex, s.Epoch, s.DetachedAt, s.DetachEvent = Active, a.index, 0, a.time, connectionClosed
		s.Losses = a.cutOff()
	})
	return outcome{}
}

// cutOff lists the routers that may be letting messages through by themselves. One that has started again is not among them as
// it was before: a data directory has one process.
func (a *applyContext) cutOff() []routerLoss {
	var gaps []routerLoss
	for _, r := range a.routers {
		if r.Lost != 0 && !a.supersededLocked(r.Holder()) {
			gaps = append(gaps, routerLoss{routerID: r.Holder()})
		}
	}
	slices.SortFunc(gaps, func(x, y routerLoss) int { return compareRouters(x.routerID, y.routerID) })
	return gaps
}

func (o *attach) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil || s.State != Active {
		return outcome{code: codeNotFound}
	}
	out := outcome{gen: s.Gen + 1, previous: s.attachedRouter()}
	left, by := int64(0), detachEvent(0)
	if r := a.routers[o.holder]; r == nil || r.Lost != 0 {
		// Nobody will say that this router is lost. The link counts when it is registered, which is soon.
		left, by = a.time, routerLost
	}
	a.change(o.id, func(s *Subscription) {
		s.Gen, s.LinkRouter, s.DetachedAt, s.DetachEvent, s.FirstDetachedAt = s.Gen+1, o.holder, left, by, 0
		if !o.keeps {
			s.Terminus = o.terminus
		}
	})
	return out
}

func (o *leave) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	switch {
	case s == nil || s.State == Removing:
		return outcome{code: codeNotFound}
	case o.gen != s.Gen:
		return outcome{code: codeStale}
	case s.DetachedAt != 0 && o.event <= s.DetachEvent && s.DetachEvent != routerLost:
		return outcome{}
	}
	a.change(o.id, func(s *Subscription) {
		if s.DetachEvent != routerLost {
			s.FirstDetachedAt = s.unlinkedSince()
		}
		s.DetachedAt, s.DetachEvent = a.time, o.event
	})
	return outcome{}
}

func (o *setLimits) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil || s.State == Removing {
		return outcome{code: codeNotFound}
	}
	a.change(o.id, func(s *Subscription) {
		s.OperatorLimits, s.ClientLimits = o.operator, o.client
		if s.Limits != o.limits {
			s.Limits, s.LimitsVersion = o.limits, a.index
		}
	})
	return outcome{}
}

func (o *adapt) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil || s.State == Removing {
		return outcome{code: codeNotFound}
	}
	if s.Limits != o.limits {
		a.change(o.id, func(s *Subscription) { s.Limits, s.LimitsVersion = o.limits, a.index })
	}
	return outcome{}
}

func (o *limitsKept) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil || s.State == Removing {
		return outcome{code: codeNotFound}
	}
	if o.version > s.ShardLimitsVersion {
		a.change(o.id, func(s *Subscription) { s.ShardLimitsVersion = min(o.version, s.LimitsVersion) })
	}
	return outcome{}
}

func (o *expire) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil || s.State != Active {
		return outcome{code: codeNotFound}
	}
	at, ends := s.expiresAt(a.timeline)
	if !ends {
		return outcome{code: codeStale} // somebody has attached
	}
	if a.time < at {
		return outcome{code: codeTooEarly}
	}
	a.startRemoving(o.id, "expired: nobody was attached for its timeout, or for expires-after")
	return outcome{}
}

func (o *remove) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil || s.State == Removing {
		return outcome{}
	}
	if o.gen != 0 && o.gen != s.Gen {
		return outcome{code: codeStale, gen: s.Gen}
	}
	out := outcome{gen: s.Gen, previous: s.attachedRouter()}
	a.startRemoving(o.id, o.reason)
	return out
}

// startRemoving frees the names at once: what is attached under them from here on is another subscription.
func (a *applyContext) startRemoving(id uint64, reason string) {
	a.change(id, func(s *Subscription) {
		s.State, s.Reason, s.Epoch = Removing, reason, 0
	})
}

func (o *uncapture) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil || s.State != Removing && !(s.State == Active && s.Identity.Queue) {
		return outcome{code: codeNotFound}
	}
	if !s.HasInterest {
		return outcome{}
	}
	c := *a.interests[s.Address]
	c.Count--
	vanished := uint64(0)
	if s.Identity.Queue {
		if c.Kept--; c.Kept == 0 {
			c.KeptSince = 0
		}
	}
	if c.Count == 0 || s.Identity.Queue && c.Kept == 0 {
		a.noteCapture(s.Address)
		vanished = a.index
	}
	a.keepCapture(&c)
	a.change(o.id, func(s *Subscription) { s.HasInterest, s.Epoch = false, cmp.Or(vanished, s.Epoch) })
	return outcome{}
}

func (o *deleteSub) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil {
		return outcome{}
	}
	if s.State != Removing || s.HasInterest {
		return outcome{code: codeNotFound}
	}
	a.removeFromIndexes(s)
	delete(a.subs, o.id)
	a.touch(o.id)
	return outcome{}
}
