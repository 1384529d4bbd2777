package shard

// Projection says where the publishes of a command under construction will lie, so that the command can evict what they push
// out. It is right if the command is applied to the state as it is now, with the Starts and Ends told before, and every
// publish told in its order.
type Projection struct {
	m      *Machine
	seq    uint64
	topics map[View]*projectedTopic
	subs   map[uint64]View // where each is that was started, the zero View if it has ended
}

type projectedTopic struct {
	head    Position
	cursors int
}

// NewProjection begins a forecast.
func (m *Machine) NewProjection() *Projection {
	return &Projection{m: m, seq: m.LastSeq(), topics: make(map[View]*projectedTopic), subs: make(map[uint64]View)}
}

// CreateCursor and End tell the command's Starts and Ends, in this order.
func (f *Projection) CreateCursor(sub uint64, view View) {
	if f.view(sub) != (View{}) {
		return
	}
	f.subs[sub] = view
	f.topic(view).cursors++
}

func (f *Projection) DeleteCursor(sub uint64) {
	view := f.view(sub)
	if view == (View{}) {
		return
	}
	f.subs[sub] = View{}
	f.topic(view).cursors--
}

// view is where a subscription's cursor is, the zero View if it has none.
func (f *Projection) view(sub uint64) View {
	if v, ok := f.subs[sub]; ok {
		return v
	}
	f.m.mu.RLock()
	defer f.m.mu.RUnlock()
	if c := f.m.cursors[sub]; c != nil {
		return c.topic.view
	}
	return View{}
}

func (f *Projection) topic(view View) *projectedTopic {
	t := f.topics[view]
	if t == nil {
		t = &projectedTopic{head: Position{Seq: f.seq}}
		if found, ok := f.m.FindTopic(view); ok {
			t.head, t.cursors = found.Head, found.Cursors
		}
		f.topics[view] = t
	}
	return t
}

// Append tells a publish that is to be kept, of that many bytes with all its parts, and returns the position at which it will
// lie; false if there is no such topic.
func (f *Projection) Append(view View, bytes int) (Position, bool) {
	t := f.topic(view)
	if t.cursors == 0 {
		return Position{}, false
	}
	f.seq++
	t.head = Position{Seq: f.seq, Totals: t.head.Totals.Add(Size(bytes))}
	return t.head, true
}

// Head is the topic's last position with what was kept so far; false if there is no topic.
func (f *Projection) Head(view View) (Position, bool) {
	t := f.topic(view)
	return t.head, t.cursors > 0
}
