package shard

// Projection predicts the positions of the publishes in a command under construction, so that the same command can
// evict the messages that they push over a limit. The prediction holds if the command is applied to the current state,
// and the caller reports its operations in order: CreateCursor, DeleteCursor, then each stored publish.
type Projection struct {
	m     *Machine
	seq   uint64
	feeds map[View]*projectedFeed
	subs  map[uint64]View // views of created cursors; zero for deleted ones
}

type projectedFeed struct {
	head    Position
	cursors int
}

// NewProjection starts a projection from the current state.
func (m *Machine) NewProjection() *Projection {
	return &Projection{m: m, seq: m.LastSeq(), feeds: make(map[View]*projectedFeed), subs: make(map[uint64]View)}
}

// CreateCursor reports that the command creates a cursor.
func (p *Projection) CreateCursor(sub uint64, view View) {
	if p.view(sub) != (View{}) {
		return
	}
	p.subs[sub] = view
	p.feed(view).cursors++
}

// DeleteCursor reports that the command deletes a cursor.
func (p *Projection) DeleteCursor(sub uint64) {
	view := p.view(sub)
	if view == (View{}) {
		return
	}
	p.subs[sub] = View{}
	p.feed(view).cursors--
}

// view returns the view of a subscription, or the zero View if it has no cursor.
func (p *Projection) view(sub uint64) View {
	if v, ok := p.subs[sub]; ok {
		return v
	}
	p.m.mu.RLock()
	defer p.m.mu.RUnlock()
	if c := p.m.cursors[sub]; c != nil {
		return c.feed.view
	}
	return View{}
}

func (p *Projection) feed(view View) *projectedFeed {
	t := p.feeds[view]
	if t == nil {
		t = &projectedFeed{head: Position{Seq: p.seq}}
		if found, ok := p.m.FindFeed(view); ok {
			t.head, t.cursors = found.Head, found.Cursors
		}
		p.feeds[view] = t
	}
	return t
}

// Append reports that the command stores a message of the given length, including its tail. It returns the message's
// position, or false if the view has no feed.
func (p *Projection) Append(view View, bytes int) (Position, bool) {
	t := p.feed(view)
	if t.cursors == 0 {
		return Position{}, false
	}
	p.seq++
	t.head = Position{Seq: p.seq, Totals: t.head.Totals.Add(Size(bytes))}
	return t.head, true
}

// Head returns the projected head of the view's feed, or false if there is no such feed.
func (p *Projection) Head(view View) (Position, bool) {
	t := p.feed(view)
	return t.head, t.cursors > 0
}
