package dispatch

import "slices"

// search is how far a consumer has looked through the available lists.
type search struct {
	ready, retry position

	caughtUp  bool // it has nothing left to take from the lists
	tookRetry bool // its last message was a retry, so it prefers another kind next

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
	// after is the last entry that it has ruled out. It has ruled out all earlier ones too, except those in recheck.
	after key
	// recheck holds, in order, the keys up to after that it has to look at again. Their entries may be gone.
	recheck []key
}

// maxRecheck bounds position.recheck.
const maxRecheck = 1024

// candidate returns the first entry of l that is not ruled out, or nil.
func (p *position) candidate(ix *index, l list) *Entry {
	for len(p.recheck) > 0 {
		if e := ix.at(l, p.recheck[0]); e != nil {
			return e
		}
		p.recheck = p.recheck[1:]
	}
	return ix.after(l, p.after)
}

// ruleOut moves past the entry that candidate has returned.
func (p *position) ruleOut(e *Entry) {
	if len(p.recheck) > 0 {
		p.recheck = p.recheck[1:]
		return
	}
	p.after = e.key()
}

// ruleOutThrough rules out e and every entry before it. The consumer must not need another look at any entry.
func (p *position) ruleOutThrough(e *Entry) {
	p.recheck = nil
	if e.key().compare(p.after) > 0 {
		p.after = e.key()
	}
}

// reconsider makes sure that the entry at k is not ruled out.
func (p *position) reconsider(k key) {
	if k.compare(p.after) > 0 {
		return // the search has yet to reach it
	}
	i, found := slices.BinarySearchFunc(p.recheck, k, key.compare)
	if !found {
		p.recheck = slices.Insert(p.recheck, i, k)
	}
	if len(p.recheck) > maxRecheck {
		// Looking at the entries in between again costs time, but no memory.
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

// searchSet holds the consumers whose search is not at its beginning. Only they have to be told when an entry becomes
// available, and there are none unless an available entry has been ruled out.
type searchSet struct {
	started []*Consumer
	// postponed are those that count as caught up although they have not looked at listRetry, because it is the turn of a
	// new message.
	postponed []*Consumer
	// leftAfterRetry is the tookRetry of the last consumer that has left, with which the next one begins. Otherwise a
	// client that attaches again for each message would get nothing but retries.
	leftAfterRetry bool
}

// markStarted adds x to started. It must be called before its search moves.
func (s *searchSet) markStarted(x *Consumer) {
	if !x.search.isStarted {
		x.search.isStarted = true
		s.started = append(s.started, x)
	}
}

// setCaughtUp records whether x has anything left to look at.
func (s *searchSet) setCaughtUp(x *Consumer, caughtUp bool, consumers *consumerSet) {
	if x.search.caughtUp == caughtUp {
		return
	}
	s.markStarted(x)
	x.search.caughtUp = caughtUp
	consumers.update(x)
}

// postpone lets x take a new message before it looks at listRetry.
func (s *searchSet) postpone(x *Consumer, consumers *consumerSet) {
	if !x.search.isPostponed {
		x.search.isPostponed = true
		s.postponed = append(s.postponed, x)
	}
	s.setCaughtUp(x, true, consumers)
}

// resumePostponed sends the postponed consumers to listRetry, because there is no new message. It reports whether there were any.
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

// restart moves every search back to its beginning.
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

// announce tells the consumers that may take e that it has become available to them.
func (c *Cursor) announce(e *Entry) {
	if !e.list.isAvailable() {
		return
	}
	notify := func(x *Consumer) {
		x.search.in(e.list).reconsider(e.key())
		c.searches.setCaughtUp(x, false, &c.consumers)
	}
	// No other consumer may take what the owner wants, so a busy cursor with many groups and consumers needs no loop.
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
	// maxStepEntries bounds the entries that one Step looks at or moves.
	maxStepEntries = 64
	// maxStepVisits ends a Step that has told this many consumers of entries.
	maxStepVisits = 4096
)

// searchList looks for the first entry of l that x may take. It returns false if there is none. Otherwise Step must
// return the action, which need not be a Send: the search may be unfinished, or have other work to do first.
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
		// Ask without the payload first, so that an entry that x must skip anyway costs no read.
		v := c.mayTake(x, e, false)
		askedSelector := v == verdictUnknown
		if v == verdictTake || v == verdictUnknown {
			// prepare may also lock, withhold or delay e, stall x, or queue a read of the payload.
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
			return Action{Kind: Continue}, true // the next message of its group may be in the other list
		case verdictUnknown:
			return Action{Kind: Continue}, true // the next Step asks the next selector
		default:
			c.searches.markStarted(x)
			p.ruleOut(e)
		}
		if askedSelector {
			break // a selector can be slow, so the caller must be able to stop after each
		}
	}
	return Action{Kind: Continue}, true
}

// prepare reports whether a waiting message is fit to be sent to x and is in memory. If not, it returns what to do instead.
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
		// The caller may free the payload while the cursor waits for the mark, so a read before that could repeat without end.
		return c.waitForMark(e), false
	}
	// The other consumers are served during the read.
	c.reads.add(x, e.Seq, &c.consumers)
	return Action{Kind: Continue}, false
}
