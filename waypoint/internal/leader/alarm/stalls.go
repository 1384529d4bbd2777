package alarm

import (
	"iter"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// holdAlarmAfter is how long a failing message may block its message group before an alarm is raised.
	holdAlarmAfter = time.Minute
	// stallAlarmInterval is how often the cursors are checked.
	stallAlarmInterval = 5 * time.Second
)

// Stalls alerts operators to the two ways in which a consumer with credit can get no messages for a long time:
//   - A failing message blocks its message group.
//   - The cursor has used up its share of the memory for tracking messages (the DispatchBudget), and so cannot scan further into
//     its backlog.
//
// Each occurrence is reported once per leader.
type Stalls struct {
	cfg Config

	raised    map[stallAlarm]struct{}
	nextCheck time.Time
}

// stallAlarm identifies one occurrence of a stall.
type stallAlarm struct {
	sub uint64
	seq uint64 // the message that blocks its group; 0 for a stall by the DispatchBudget
}

// DispatchState is the state of a subscription that has a subscriber.
type DispatchState struct {
	Sub            uint64
	Hold           dispatch.Hold
	WaitsForMemory bool  // the DispatchBudget has stopped the cursor's scan
	MayGrow        bool  // the DispatchBudget would let the scan continue
	Entries        int   // the number of messages that are in flight, or that the scan has skipped
	Bytes          int64 // the cursor's charge in the DispatchBudget
}

// NewStalls returns a Stalls with no alarm raised.
func NewStalls(cfg Config) *Stalls { return &Stalls{cfg: cfg} }

// Tick emits the events that are due. It examines the cursors only once per stallAlarmInterval.
func (a *Stalls) Tick(cursors iter.Seq[DispatchState]) {
	if !loop.Due(&a.nextCheck, a.cfg.Now(), stallAlarmInterval) {
		return
	}
	// stillRaised replaces a.raised, so an alarm ends unless this check raises the alarm again. A new alarm beyond maxEvents is
	// left out, and is reported by the next check.
	stillRaised := map[stallAlarm]struct{}{}
	events := 0
	raise := func(alarm stallAlarm, report func(*shard.Cursor)) {
		if _, known := a.raised[alarm]; !known {
			cur, ok := a.cfg.Machine.Cursor(alarm.sub)
			if !ok || !Reportable(&cur) || events == maxEvents {
				return
			}
			events++
			report(&cur)
		}
		stillRaised[alarm] = struct{}{}
	}
	for c := range cursors {
		if h := c.Hold; h.Waiting > 0 && clustertime.Age(a.cfg.Raft, h.Since) >= holdAlarmAfter.Milliseconds() {
			raise(stallAlarm{c.Sub, h.Seq}, func(cur *shard.Cursor) { a.reportHold(cur, h) })
		}
		// WaitsForMemory turns false whenever the consumers run out of credit, even if memory is still short. So keep an existing
		// alarm until the cursor may grow again, or the same shortage would be reported repeatedly.
		_, hadMemoryAlarm := a.raised[stallAlarm{sub: c.Sub}]
		if c.WaitsForMemory || (hadMemoryAlarm && !c.MayGrow) {
			raise(stallAlarm{sub: c.Sub}, func(cur *shard.Cursor) { a.reportMemory(cur, c) })
		}
	}
	a.raised = stillRaised
}

func (a *Stalls) reportHold(cur *shard.Cursor, h dispatch.Hold) {
	e := a.cfg.newEvent(rpc.EventHeld, cur)
	e.Seq = h.Seq
	e.Messages = uint64(h.Waiting)
	a.cfg.Log.Warn("a failing message has held back later ones for a minute; fix its consumer, "+
		"remove it with `posthouse subscription skip`, or set max-deliveries",
		"subscription", e.Name, "id", e.Sub, "owner", e.Owner, "address", e.Address, "seq", e.Seq, "waiting", e.Messages)
	a.cfg.Events(e)
}

func (a *Stalls) reportMemory(cur *shard.Cursor, c DispatchState) {
	e := a.cfg.newEvent(rpc.EventOutOfMemory, cur)
	e.Messages = uint64(c.Entries)
	a.cfg.Log.Warn("a subscription has used up its share of the memory for tracking messages that are in flight or skipped, so it "+
		"delivers no later messages; consume or purge the tracked messages, or raise the memory setting",
		"subscription", e.Name, "id", e.Sub, "owner", e.Owner, "address", e.Address, "messages", e.Messages, "bytes", c.Bytes)
	a.cfg.Events(e)
}
