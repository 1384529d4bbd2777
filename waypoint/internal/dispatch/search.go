package dispatch

import "slices"

// search records how far a consumer has looked through the available lists (listReady and listRetry, whose messages can be sent
// now), so that the consumer does not check the same ineligible messages on every Step. An entry that the consumer has checked
// and may not take is "ruled out".
//
// For example, listReady holds messages 1 to 1,000, and the consumer's selector matches none. After 1,000 checks, ready.after is
// at message 1,000, and the consumer is caught up. If another consumer then takes and releases message 400, Cursor.announce adds
// that message's key to ready.recheck, which costs a single further check.
type search struct {
	ready, retry position

	caughtUp bool // the lists have nothing left for this consumer
	// tookRetry means that the consumer's last message came from listRetry. Retries alternate with other messages, so the
	// consumer should get a message that is not a retry next.
	tookRetry bool

	isStarted   bool // in searchSet.started
	isPostponed bool // in searchSet.postponed
}

func (s *search) in(l list) *position {
	if l == listRetry {
		return &s.retry
	}
	return &s.ready
}

// position is a consumer's place in one list.
type position struct {
	// position.after is the key of the last entry that the consumer has ruled out. All earlier entries are ruled out too, except
	// those listed in recheck.
	after key
	// recheck holds the sorted keys, up to position.after, of entries that the consumer has to check again. The entries may no
	// longer exist.
	recheck []key
}

// maxRecheck bounds position.recheck.
const maxRecheck = 1024

// candidate returns the first entry of l that is not ruled out, or nil. It discards the leading keys of recheck whose entries
// have left l.
func (p *position) candidate(ix *index, l list) *Entry {
	for len(p.recheck) > 0 {
		if e := ix.at(l, p.recheck[0]); e != nil {
			return e
		}
		p.recheck = p.recheck[1:]
	}
	return ix.after(l, p.after)
}

// ruleOut records that the consumer may not take e, which must be the entry that position.candidate last returned.
func (p *position) ruleOut(e *Entry) {
	if len(p.recheck) > 0 {
		p.recheck = p.recheck[1:]
		return
	}
	p.after = e.key()
}

// ruleOutThrough rules out e and every entry before e. It also clears recheck, so call it only if the consumer has no entry left
// to check again.
func (p *position) ruleOutThrough(e *Entry) {
	p.recheck = nil
	if e.key().compare(p.after) > 0 {
		p.after = e.key()
	}
}

// reconsider makes sure that the entry at k is not ruled out.
func (p *position) reconsider(k key) {
	if k.compare(p.after) > 0 {
		return // the search has yet to reach k
	}
	i, found := slices.BinarySearchFunc(p.recheck, k, key.compare)
	if !found {
		p.recheck = slices.Insert(p.recheck, i, k)
	}
	if len(p.recheck) > maxRecheck {
		// Too many keys to remember. Forget them, and move the search back to just before the first. The consumer then checks
		// some ruled-out entries again, which costs time but no memory.
		*p = position{after: p.recheck[0].before()}
	}
}

// start returns a key up to which every entry is ruled out.
func (p *position) start() key {
	if len(p.recheck) > 0 {
		return p.recheck[0].before()
	}
	return p.after
}

// searchSet holds the consumers whose search has moved from the start of the lists. Only these consumers need to be notified when
// an entry becomes available, because a search from the start finds the entry anyway. The set is empty unless an available entry
// has been ruled out.
type searchSet struct {
	started []*Consumer
	// postponed holds the consumers that have found nothing in listReady and have skipped listRetry, because their last message
	// was a retry (search.tookRetry). They are marked as caught up, so that Step advances the scan to find them a new message. If
	// the scan finds none, resumePostponed lets them search listRetry.
	postponed []*Consumer
	// leftAfterRetry passes search.tookRetry from the last consumer that left to the next that joins. Otherwise a client that
	// reattaches for each message would get nothing but retries.
	leftAfterRetry bool
}

// markStarted adds x to started. Call markStarted before moving the search of x.
func (s *searchSet) markStarted(x *Consumer) {
	if !x.search.isStarted {
		x.search.isStarted = true
		s.started = append(s.started, x)
	}
}

// setCaughtUp sets search.caughtUp, which is true if listReady and listRetry have no entry left for x to check, or if x is
// postponed.
func (s *searchSet) setCaughtUp(x *Consumer, caughtUp bool, consumers *consumerSet) {
	if x.search.caughtUp == caughtUp {
		return
	}
	s.markStarted(x)
	x.search.caughtUp = caughtUp
	consumers.update(x)
}

// postpone marks x as caught up although x has not searched listRetry, so that x takes a new message from the backlog first.
func (s *searchSet) postpone(x *Consumer, consumers *consumerSet) {
	if !x.search.isPostponed {
		x.search.isPostponed = true
		s.postponed = append(s.postponed, x)
	}
	s.setCaughtUp(x, true, consumers)
}

// resumePostponed is called when the scan has no new message for the postponed consumers. It lets these consumers search
// listRetry after all, and reports whether any consumer was postponed.
func (s *searchSet) resumePostponed(consumers *consumerSet) bool {
	for _, x := range s.postponed {
		x.search.isPostponed = false
		x.search.tookRetry = false
		s.setCaughtUp(x, false, consumers)
	}
	resumed := len(s.postponed) > 0
	s.postponed = nil
	return resumed
}

// restart moves every search back to the start of the lists.
func (s *searchSet) restart(consumers *consumerSet) {
	for _, x := range s.started {
		x.search = search{tookRetry: x.search.tookRetry}
		consumers.update(x)
	}
	clear(s.started)
	s.started = s.started[:0]
	s.postponed = nil
}

func (s *searchSet) remove(x *Consumer) {
	s.started = without(s.started, x)
	s.postponed = without(s.postponed, x)
	s.leftAfterRetry = x.search.tookRetry
	x.search = search{}
}

// announce is for an entry that some consumers may now take although their searches have already passed it, such as a released
// message. If e is in listReady or listRetry, announce makes the consumers that may be eligible check e again.
func (c *Cursor) announce(e *Entry) {
	if !e.list.isAvailable() {
		return
	}
	notify := func(x *Consumer) {
		x.search.in(e.list).reconsider(e.key())
		c.searches.setCaughtUp(x, false, &c.consumers)
	}
	// Message groups are hashed into buckets, and the consumer that owns a bucket has precedence for its groups. If the owner of
	// e's bucket wants e, no other consumer is eligible, so notify only the owner. This shortcut saves a loop over the consumers
	// for each message, which matters in a busy cursor with many groups.
	if owner := c.ownerOf(e); owner != nil && c.wants(owner, e, false) == verdictTake {
		notify(owner)
		return
	}
	c.visits += len(c.searches.started)
	for _, x := range c.searches.started {
		if c.mayTake(x, e, false) != verdictSkip {
			notify(x)
		}
	}
}

const (
	// maxStepEntries bounds the number of entries that a Step checks or moves.
	maxStepEntries = 64
	// maxStepVisits ends a Step in which announce has visited this many consumers.
	maxStepVisits = 4096
)

// searchList looks for the first entry of l that x may take, and returns false if there is none. If it returns true, Step must
// return the action. The action need not be a Send, because the search may be unfinished, or may have to wait for something such
// as a payload.
func (c *Cursor) searchList(x *Consumer, l list) (Action, bool) {
	p := x.search.in(l)
	for range maxStepEntries {
		e := p.candidate(&c.index, l)
		if e == nil {
			return Action{}, false
		}
		if l == listReady && c.IsPrioritized() && c.mayOvertake {
			if a, mustReturn := c.scanHigherPriorities(e.Priority); mustReturn {
				return a, true
			}
		}
		// Call mayTake without the payload first, so that an entry that x must skip anyway costs no read. verdictUnknown means
		// that a selector has to be evaluated, which happens in the second call below.
		v := c.mayTake(x, e, false)
		askedSelector := v == verdictUnknown
		if v == verdictTake || v == verdictUnknown {
			// x may want e, so check that e can be sent now. If not, prepare has dealt with the obstacle, for example by
			// withholding an expired message or queuing a read of the payload.
			if a, ok := c.prepare(x, e); !ok {
				return a, true
			}
			v = c.mayTake(x, e, true)
		}
		switch v {
		case verdictTake:
			return c.sendIfCoveredByMark(x, e), true
		case verdictPark:
			c.park(e)
			// No active consumer wants e, so park has taken e out of its message group. The group's next message is now
			// available, perhaps in a list other than l, so let the next Step search both lists.
			return Action{Kind: Continue}, true
		case verdictUnknown:
			return Action{Kind: Continue}, true // the next Step evaluates the selectors of further consumers
		default:
			c.searches.markStarted(x)
			p.ruleOut(e)
		}
		if askedSelector {
			break // a selector can be slow, so the caller must be able to stop after each evaluation
		}
	}
	return Action{Kind: Continue}, true
}

// prepare reports whether a waiting message can be sent to x now: the message is not locked, expired or otherwise held back (see
// intercept), the router of x has memory, and the payload is loaded. If not, Step must return the action.
func (c *Cursor) prepare(x *Consumer, e *Entry) (Action, bool) {
	if a, intercepted := c.intercept(e); intercepted {
		return a, false
	}
	if c.stall(x) {
		return Action{Kind: Continue}, false
	}
	if c.backlog.IsLoaded(e.Seq) {
		return Action{}, true
	}
	if !c.isCoveredByMark(e) {
		// e may not be sent until the high-water mark (the committed seq up to which messages may be sent) covers e. Wait for the
		// mark before reading the payload. The caller may free the payload during that wait, so reading first could load the same
		// payload again and again.
		return c.waitForMark(e), false
	}
	// Queue a read of the payload. Only x waits for the read, and the other consumers are served meanwhile.
	c.reads.add(x, e.Seq, &c.consumers)
	return Action{Kind: Continue}, false
}
