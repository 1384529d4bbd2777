package leader

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// script is the state of one story; see script_test.go.
type script struct {
	ts      *testShard
	variant string
	mover   *fakeMover

	allowance atomic.Pointer[DropAllowance]
	quota     atomic.Uint64 // 0 for none

	subs      map[string]uint64
	routers   []*fakeClient // their latest sessions, in the order in which they first connected
	streams   []string      // the router and incarnation that has each publish stream, by its ID minus 1
	consumers map[string]*scriptConsumer

	published []scriptMessage // by their numbers in the publisher's stream minus 1
	answered  uint64          // the last of those numbers that is acknowledged
	stored    []scriptMessage // by seq minus 1

	showAcks        bool
	moved, commands int // how many have been printed
	output          []string
}

// scriptMessage is what every delivery of a message is checked against.
type scriptMessage struct {
	payload string
	hasTTL  bool
}

// scriptConsumer is a link.
type scriptConsumer struct {
	router   string
	sub, gen uint64
	got      map[uint64]rpc.Deliver // by seq, the latest delivery
}

// scriptPublisher is the router that sends all publishes.
const scriptPublisher = "publisher"

var scriptOutcomes = map[string]rpc.OutcomeItem{
	"ack":         {State: rpc.Accepted},
	"ack-late":    {State: rpc.Accepted, Flags: rpc.FlagLate},
	"reject":      {State: rpc.Rejected},
	"reject-late": {State: rpc.Rejected, Flags: rpc.FlagLate},
	"release":     {State: rpc.Released},
	"modify":      {State: rpc.Modified},
	"fail":        {State: rpc.Modified, Flags: rpc.FlagFailed},
	"time-out":    {State: rpc.Modified, Flags: rpc.FlagFailed | rpc.FlagOverdue},
	"omit-gap":    {State: rpc.Released, Flags: rpc.FlagsGapOmitted},
}

var scriptCommands = map[string]func(*script, *command){
	"variants": func(_ *script, c *command) { c.words() }, // runScripts has read them
	"show":     func(s *script, c *command) { s.showAcks = c.flag("acks") },

	"subscribe":           (*script).subscribe,
	"set-limits":          func(s *script, c *command) { s.ts.setLimits(s.sub(c), c.limits()) },
	"unsubscribe":         func(s *script, c *command) { s.ts.unsubscribe(s.sub(c)) },
	"delete":              func(s *script, c *command) { s.setRemoved(s.sub(c), true) },
	"undelete":            func(s *script, c *command) { s.setRemoved(s.sub(c), false) },
	"unsubscribe-empty":   (*script).unsubscribeEmpty,
	"dead-letter-address": (*script).setDeadLetterAddress,

	"publish":    (*script).publish,
	"attach":     (*script).attach,
	"reattach":   (*script).reattach,
	"credit":     (*script).credit,
	"detach":     (*script).detach,
	"connect":    (*script).connect,
	"disconnect": (*script).disconnect,
	"restart":    (*script).restartRouter,
	"window": func(s *script, c *command) {
		s.router(c.text("router", "")).send(&pb.DeliveryWindow{Bytes: c.number("bytes", 0)})
	},

	"hold":     func(s *script, _ *command) { s.ts.raft.set(func(f *fakeRaft) { f.hold = true }) },
	"commit":   func(s *script, _ *command) { s.ts.raft.release() },
	"failover": (*script).failover,
	"advance":  func(s *script, c *command) { s.ts.sleep(c.duration()) },
	"set-clock-back": func(s *script, c *command) {
		by := c.duration()
		s.ts.raft.set(func(f *fakeRaft) { f.skew -= by.Milliseconds() })
	},
	"jump": func(s *script, c *command) {
		f := s.ts.raft
		f.timeline.Store(f.Timeline().WithJump(clustertime.Jump{After: f.Now() - 1, Size: c.duration().Milliseconds(), Seen: f.Now()}))
	},
	"confirm-jump": func(s *script, _ *command) { s.ts.raft.timeline.Store(s.ts.raft.Timeline().AssumeConfirmed()) },

	"browse":  (*script).browse,
	"backlog": (*script).backlog,
	"stats":   (*script).stats,
	"commands": func(s *script, _ *command) {
		s.printf("commands: %d", s.ts.raft.count()-s.commands)
		s.commands = s.ts.raft.count()
	},
}

func (s *script) run(c *command) {
	if outcome, ok := scriptOutcomes[c.name]; ok {
		s.settle(c, outcome)
	} else if run, ok := scriptCommands[c.name]; ok {
		run(s, c)
	} else if run, ok := dropCommands[c.name]; ok {
		run(s, c)
	} else {
		c.check(errors.New("unknown command"))
	}
	if len(c.args) > 0 {
		c.check(fmt.Errorf("unknown arguments %v", c.args))
	}
	s.printReceived()
}

func (s *script) sub(c *command) uint64 {
	if name := c.text("sub", ""); name != "" {
		return s.subNamed(c, name)
	}
	return 1
}

func (s *script) subNamed(c *command, name string) uint64 {
	sub, ok := s.subs[name]
	if !ok {
		c.check(fmt.Errorf("unknown subscription %q", name))
	}
	return sub
}

func (s *script) consumer(c *command) *scriptConsumer {
	name := c.text("consumer", "")
	x := s.consumers[name]
	if x == nil {
		c.check(fmt.Errorf("unknown consumer %q", name))
	}
	return x
}

func (s *script) routerIndex(name string) int {
	return slices.IndexFunc(s.routers, func(r *fakeClient) bool { return r.name == name })
}

// router returns an open session of a router.
func (s *script) router(name string) *fakeClient {
	i := s.routerIndex(name)
	switch {
	case i < 0:
		i = len(s.routers)
		s.routers = append(s.routers, s.ts.connect(name, 1))
	case s.routers[i].closeReason() != "":
		s.routers[i] = s.ts.reconnect(s.routers[i])
	}
	return s.routers[i]
}

func (s *script) subscribe(c *command) {
	s.ts.subs++
	start := &pb.StartCursor{Sub: s.ts.subs, Name: c.text("sub", ""), Address: c.text("address", "news"), Owner: c.text("owner", "me")}
	start.Limits = c.limits().Encode()
	if c.flag("shared") || s.variant == "shared" {
		start.Shared = true
		start.Owner = model.QueueOwner
	}
	response := new(pb.UpdateCursorsResponse)
	s.ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{start}}, response)
	if len(response.Refused) > 0 {
		c.check(fmt.Errorf("refused: %v", response.Refused))
	}
	s.subs[start.Name] = start.Sub
}

func (s *script) unsubscribeEmpty(c *command) {
	response := new(pb.UpdateCursorsResponse)
	s.ts.request(&pb.UpdateCursorsRequest{EndEmpty: []uint64{s.sub(c)}}, response)
	s.printf("refusals: %d", len(response.Refused))
}

func (s *script) setDeadLetterAddress(c *command) {
	address := c.text("name", "")
	var failure error
	if text := c.text("fails", ""); text != "" {
		failure = errors.New(text)
	}
	s.mover.set(func(o *fakeMover) {
		o.to = address
		o.fail = failure
	})
}

// publish sends one batch. By default the body of a message is "m" and its number in the stream.
func (s *script) publish(c *command) {
	address := c.text("address", "news")
	size := int(c.number("size", 0))
	ttls, delays, groups, targets := c.list("ttl"), c.list("delay"), c.list("group"), c.list("only-for")
	keys := c.list("key")
	count := int(c.number("count", uint64(max(1, len(keys), len(ttls), len(delays), len(groups), len(targets)))))
	// at returns the value for message i. "none" stands for no value.
	at := func(values []string, i int) string {
		if len(values) == 0 || values[i%len(values)] == "none" {
			return ""
		}
		return values[i%len(values)]
	}

	router := s.router(scriptPublisher)
	publishes := new(rpc.PublishBatch)
	for i := range count {
		router.n++
		m := amqp.Message{Value: fmt.Sprint("m", router.n)}
		if ttl := at(ttls, i); ttl != "" {
			m.Header = &amqp.Header{TTL: amqp.Some(uint32(c.parseDuration(ttl).Milliseconds()))}
		}
		if delay := at(delays, i); delay != "" {
			m.MessageAnnotations = amqp.Map{{Key: amqp.AnnotationDeliveryDelay, Value: c.parseDuration(delay).Milliseconds()}}
		}
		if group := at(groups, i); group != "" {
			m.Properties = &amqp.Properties{GroupID: group}
		}
		if key := at(keys, i); key != "" {
			m.ApplicationProperties = amqp.Map{{Key: "last_value_key", Value: key}}
		}
		item := rpc.PublishItem{StreamSeq: router.n, Address: address, Payload: m.Append(nil)}
		if size > 0 && len(keys) > 0 {
			m.Value = fmt.Sprintf("%-*s", size, m.Value) // the key needs a well-formed message, so size is that of the body
			item.Payload = m.Append(nil)
		} else if size > 0 {
			item.Payload = fmt.Appendf(nil, "%-*d", size, router.n)[:size]
		}
		if target := at(targets, i); target != "" {
			item.TargetSub = s.subNamed(c, target)
		}
		publishes.Items = append(publishes.Items, item)
		s.published = append(s.published, scriptMessage{payload: string(item.Payload), hasTTL: at(ttls, i) != ""})
	}
	router.send(publishes)
}

func (s *script) attach(c *command) {
	name := c.text("consumer", "")
	x := &scriptConsumer{router: c.text("router", name), sub: s.sub(c), got: map[uint64]rpc.Deliver{}}
	for _, other := range s.consumers {
		if other.sub == x.sub {
			x.gen = max(x.gen, other.gen)
		}
	}
	x.gen = c.number("gen", x.gen+1)
	s.consumers[name] = x
	s.sendAttach(x, &pb.Attach{Credit: c.number("credit", 0)})
}

func (s *script) reattach(c *command) {
	x := s.consumer(c)
	attach := &pb.Attach{Credit: c.number("credit", 0), Parked: c.seqs("parked"), Active: c.flag("active")}
	for _, seq := range c.seqs("holds") {
		d, ok := x.got[seq]
		if !ok {
			c.check(fmt.Errorf("the consumer has never got message %d", seq))
		}
		held := unackedOf(d)[0]
		held.Bucket = uint32(d.Bucket)
		if c.flag("gaps-omitted") {
			held.GapAfter, held.GapVersion = 0, 0
		}
		attach.Unacked = append(attach.Unacked, held)
	}
	s.sendAttach(x, attach)
}

// sendAttach attaches a link. Its router has no further ones to reattach.
func (s *script) sendAttach(x *scriptConsumer, attach *pb.Attach) {
	attach.Sub = x.sub
	attach.Gen = x.gen
	router := s.router(x.router)
	router.send(attach)
	router.send(&pb.ReattachDone{})
}

func (s *script) credit(c *command) {
	x := s.consumer(c)
	s.router(x.router).send(&pb.Credit{
		Sub: x.sub, Gen: x.gen, Limit: c.number("limit", 0), Drain: c.flag("drain"), AcksMayWait: c.flag("acks-may-wait"),
	})
}

func (s *script) detach(c *command) {
	x := s.consumer(c)
	s.router(x.router).send(&pb.Detach{Sub: x.sub, Gen: x.gen})
}

// settle sends the same outcome for each message, by default for its latest delivery to the consumer.
func (s *script) settle(c *command, item rpc.OutcomeItem) {
	x := s.consumer(c)
	if c.flag("undeliverable") {
		item.Flags |= rpc.FlagUndeliverable
	}
	if c.flag("uncounted") {
		item.Flags |= rpc.FlagUncounted
	}
	if item.Delay = uint32(c.number("delay-ms", 0)); item.Delay != 0 {
		item.Flags |= rpc.FlagDelayed
	}
	attempts := c.text("attempts", "")
	outcome := &rpc.Outcome{Sub: x.sub, Gen: x.gen}
	for _, seq := range c.seqs("seq") {
		item.Seq = seq
		item.Attempts = x.got[seq].Attempts
		if attempts != "" {
			item.Attempts = uint32(c.parseNumber(attempts))
		}
		outcome.Items = append(outcome.Items, item)
	}
	s.router(x.router).send(outcome)
}

func (s *script) connect(c *command) {
	name := c.text("router", "")
	if c.flag("no-window") {
		s.routers = append(s.routers, s.ts.connectWithoutWindow(name))
		return
	}
	s.router(name)
}

func (s *script) disconnect(c *command) {
	router := s.router(c.text("router", ""))
	router.disconnect()
	router.end("disconnected")
}

// restartRouter connects the next incarnation of a router.
func (s *script) restartRouter(c *command) {
	i := s.routerIndex(c.text("router", ""))
	if i < 0 {
		c.check(errors.New("unknown router"))
	}
	s.routers[i] = s.ts.connect(s.routers[i].name, s.routers[i].incarnation+1)
}

func (s *script) failover(*command) {
	switch s.variant {
	case "same-leader":
	case "same-replica":
		s.ts.depose()
		s.ts.elect()
	default:
		s.ts.restart()
	}
}

func (s *script) backlog(c *command) {
	sub := s.sub(c)
	line := s.ts.cursor(sub).Name + " has " + cmp.Or(showSeqs(s.ts.pending(sub)), "nothing")
	if causes := s.ts.dropCauses(sub); causes != "" {
		line += ", dropped " + causes
	}
	s.printf("%s", line)
}

func (s *script) stats(c *command) {
	sub := s.sub(c)
	stats := s.ts.stats(sub)
	cur := s.ts.cursor(sub)
	var holders []string
	for _, h := range cur.Holders {
		holders = append(holders, h.Router)
	}
	dropping, _ := s.ts.leader.Dropping()
	fields := map[string]any{
		"dropping": namesOf(dropping),
		"messages": stats.Messages, "bytes": stats.Bytes, "stored": stats.Enqueued, "acked": stats.Acknowledged, "dropped": stats.Dropped,
		"unreported": stats.Unreported, "in-flight": stats.InFlight, "parked": stats.Parked, "floor": stats.Floor,
		"links": stats.Consumers, "router": stats.Router, "active": stats.ActiveNodes, "standby": stats.Standby,
		"stall": stalledBy(stats), "stalls": showScriptStalls(stats.Stalls), "rejecting": namesOf(slices.Concat(s.ts.leader.Rejecting())),
		"next-limit": stats.Forecast.GetLimit(), "causes": stats.Causes, "superseded": stats.Superseded,
		"ranges": cur.Ranges, "gen": cur.Gen, "holders": holders, "suspended": cur.SuspendCause != 0, "gap-version": cur.Gap.Version,
	}
	var line []string
	for _, name := range c.words() {
		value, ok := fields[name]
		if !ok {
			c.check(fmt.Errorf("unknown field %q", name))
		}
		line = append(line, fmt.Sprintf("%s=%v", name, value))
	}
	s.printf("%s", strings.Join(line, " "))
}

func (s *script) browse(c *command) {
	cur := s.ts.cursor(s.sub(c))
	page, err := inspect.NewReader(s.ts.machine, s.ts.raft, nil).BrowsePage(&cur, &pb.BrowseRequest{Count: 100})
	c.check(err)
	var seqs []uint64
	for _, m := range page.Messages {
		seqs = append(seqs, m.Seq)
	}
	s.printf("a browser gets %v", seqs)
}

func (s *script) setRemoved(sub uint64, removed bool) {
	update := &pb.CursorLimits{Sub: sub, Limits: model.Limits{}.Encode(), Removed: removed}
	s.ts.request(&pb.UpdateCursorsRequest{Limits: []*pb.CursorLimits{update}}, nil)
}
