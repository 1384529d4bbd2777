package dispatch

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/posthouse/posthouse/router/common/model"
)

// TestScripts runs the stories in testdata. After each command the cursor runs until it waits, and the output is what has
// happened. Messages are named by their seqs, from 1 on. Run with -rewrite to update the output.
//
//	subscription [exclusive] [max-in-flight=N] [max-deliveries=N] [max-active-consumers=N] [redelivery-delay=D]
//	publish [count=N] [group=G] [color=C] [delay=D] [ttl=D]
//	join consumer=NAME [credit=N] [selects=COLOR]
//	credit consumer=NAME credit=N [drain]
//	leave | crash | time-out | reattach consumer=NAME
//	accept | reject | fail | release | postpone | refuse | lock | unlock | drop seq=(N,...)
//	roll-back failed=(N,...) released=(N,...)
//	sleep for=D
//	memory [spent]
//	failover | reconciled | explain
func TestScripts(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		var w *world
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			s := scriptCommand{t, d}
			switch d.Cmd {
			case "subscription":
				w = newWorld(t, d.HasArg("exclusive"), s.limits())
				return ""
			case "explain":
				return explain(w.cursor)
			}
			w.log = []string{}
			s.run(w)
			w.stepUntilIdle(w.step)
			return strings.Join(w.log, "\n")
		})
	})
}

type scriptCommand struct {
	t *testing.T
	*datadriven.TestData
}

var scriptOutcomes = map[string]Outcome{
	"accept":   {Result: Accepted},
	"reject":   {Result: Rejected},
	"fail":     {Result: Returned, Failed: true, Counted: true},
	"release":  {Result: Returned},
	"postpone": {Result: Returned, Delay: 700},
	"refuse":   {Result: Returned, Refused: true},
}

func (s scriptCommand) run(w *world) {
	switch s.Cmd {
	case "publish":
		for range s.number("count", 1) {
			w.publish(s.text("group"), s.text("color"), s.millis("delay"), s.millis("ttl"))
		}
	case "join":
		w.join(s.text("consumer"), s.text("selects"), s.number("credit", 100))
	case "credit":
		w.setCredit(s.client(w), s.number("credit", 0), s.HasArg("drain"))
	case "leave":
		w.leave(s.client(w))
	case "crash":
		w.crash(s.client(w))
	case "time-out":
		w.cursor.Demote(s.client(w).consumer)
	case "reattach":
		w.attach(s.client(w))
	case "roll-back":
		s.each(w, "failed", func(m *stored) { w.settle(m, scriptOutcomes["fail"]) })
		s.each(w, "released", func(m *stored) { w.settle(m, scriptOutcomes["release"]) })
	case "lock":
		s.each(w, "seq", func(m *stored) { m.locked = true })
	case "unlock":
		s.each(w, "seq", w.unlock)
	case "drop":
		s.each(w, "seq", func(m *stored) { w.drop(m.Seq, m.Seq) })
	case "sleep":
		w.Now += s.millis("for")
	case "memory":
		w.MayGrow = !s.HasArg("spent")
	case "failover":
		w.failover()
	case "reconciled":
		w.cursor.Reconciled()
	default:
		outcome, ok := scriptOutcomes[s.Cmd]
		if !ok {
			s.Fatalf(s.t, "unknown command %q", s.Cmd)
		}
		s.each(w, "seq", func(m *stored) { w.settle(m, outcome) })
	}
}

// unlock ends a transaction that rolls back.
func (w *world) unlock(m *stored) {
	m.locked = false
	if e := w.cursor.Find(m.Seq); e != nil && e.State == Locked {
		w.cursor.Release(e)
	}
}

func (s scriptCommand) limits() model.Limits {
	return model.Limits{
		MaxInFlight: s.number("max-in-flight", 1000), MaxDeliveries: s.number("max-deliveries", 0),
		MaxActiveConsumers: s.number("max-active-consumers", 0), AckTimeoutMS: 1000,
		RedeliveryDelayMS: uint64(s.millis("redelivery-delay")), MaxRedeliveryDelayMS: 60_000,
	}
}

func (s scriptCommand) text(key string) (value string) {
	s.MaybeScanArgs(s.t, key, &value)
	return value
}

func (s scriptCommand) number(key string, fallback uint64) uint64 {
	s.MaybeScanArgs(s.t, key, &fallback)
	return fallback
}

func (s scriptCommand) millis(key string) int64 {
	var d time.Duration
	s.MaybeScanArgs(s.t, key, &d)
	return d.Milliseconds()
}

func (s scriptCommand) client(w *world) *client {
	return w.clients[slices.IndexFunc(w.clients, func(c *client) bool { return c.name == s.text("consumer") })]
}

func (s scriptCommand) each(w *world, key string, fn func(*stored)) {
	var seqs []uint64
	s.MaybeScanArgs(s.t, key, &seqs)
	for _, seq := range seqs {
		fn(w.message(seq))
	}
}

func explain(c *Cursor) string {
	x := c.Explain()
	obstacles := [...]string{NoCredit: "no credit", WindowFull: "window full", Isolating: "isolating", Stalled: "stalled", NoObstacle: "ready"}
	lines := []string{obstacles[x.Obstacle]}
	for _, kind := range []struct {
		name string
		Tally
	}{
		{"delayed", x.Delayed}, {"backing off", x.Backoff}, {"waiting for their group", x.Grouped},
		{"waiting for a busy consumer", x.Reserved}, {"unselected", x.Unselected}, {"refused", x.Refused},
	} {
		if kind.Count > 0 {
			lines = append(lines, fmt.Sprintf("%s: %d", kind.name, kind.Count))
		}
	}
	if h := c.Hold(); h.Groups > 0 {
		lines = append(lines, fmt.Sprintf("message %d holds its group, with %d known behind it", h.Seq, h.Waiting))
	}
	return strings.Join(lines, "\n")
}
