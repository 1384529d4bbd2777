package leader

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// leaderState is the leader's in-memory state for one epoch. It and its components belong to the loop's goroutine.
type leaderState struct {
	*env

	sessions     *sessionTable
	topics       *topicTable
	reads        *readAhead
	notifier     *statusNotifier
	dispatcher   *dispatcher
	holders      *holderTracker
	outcomes     *outcomeQueue
	links        *linkManager
	deadLetters  *deadLetters
	settlements  *settlements
	alarms       *alarms
	stallAlarms  *stallAlarms
	backpressure *backpressure
	diskLimits   *diskLimits
	trimmer      *trimmer
	limiter      *limiter
	transactions *transactions
	ingest       *ingest
	control      *control
	seeker       *seeker
	inspector    *inspector

	batch       batch                 // being built or in flight; reused
	timeline    *clustertime.Timeline // as last passed to Machine.Reschedule
	nextTick    time.Time
	nextScan    time.Time
	stopServing func()
}

// newLeaderState builds the state from the applied state machine and starts accepting sessions.
func newLeaderState(e *env) *leaderState {
	s := &leaderState{env: e, timeline: e.cfg.Raft.Timeline()}
	e.machine.Reschedule(s.timeline)
	e.rates.reset()

	s.sessions = newSessionTable(sessionConfig{Term: e.epoch.Term(), Guard: e.cfg.Guard, Machine: e.machine, Log: e.log})
	cursors := s.wireDelivery()
	s.wireLimits(cursors)
	s.wireIngest(cursors)
	s.wireRequests()

	e.log.Debug("this node now leads the shard", "term", e.epoch.Term(), "index", e.machine.Index(), "topics", len(e.machine.Topics()))
	e.metrics.setLeading(true)
	s.stopServing = e.cfg.Serve(e.epoch.Term(), &server{s})
	return s
}

// wireDelivery creates the components that send messages and settle them.
func (s *leaderState) wireDelivery() *cursorPort {
	e := s.env
	s.topics = newTopicTable(e)
	s.notifier = &statusNotifier{env: e}
	s.dispatcher = newDispatcher(e, s.notifier)
	s.reads = s.dispatcher.reads
	s.holders = newHolderTracker(e, s.sessions, s.dispatcher)
	s.outcomes = &outcomeQueue{env: e, dispatcher: s.dispatcher}
	s.links = &linkManager{
		env: e, topics: s.topics, reads: s.reads, notifier: s.notifier, dispatcher: s.dispatcher, holders: s.holders,
		outcomes: s.outcomes,
	}
	s.deadLetters = newDeadLetters(e, s.dispatcher, s.links)
	s.settlements = &settlements{
		env: e, locks: s.dispatcher.locks, dispatcher: s.dispatcher, deadLetters: s.deadLetters, outcomes: s.outcomes,
	}
	return &cursorPort{topics: s.topics, dispatcher: s.dispatcher, deadLetters: s.deadLetters}
}

// wireLimits creates the components that bound the backlogs and report on them.
func (s *leaderState) wireLimits(cursors *cursorPort) {
	cfg := s.cfg
	alarms := alarmConfig{
		Shard: cfg.Shard, Machine: s.machine, Raft: cfg.Raft, Now: s.epoch.Now, Events: cfg.Events, Log: s.log, Metrics: s.metrics,
	}
	s.alarms = newAlarms(alarms)
	s.stallAlarms = newStallAlarms(alarms)
	s.backpressure = newBackpressure(pressureConfig{
		Machine: s.machine, Pressure: cfg.Pressure, Broadcast: s.sessions.broadcast, Log: s.log, Level: s.metrics.pressure,
	}, s.alarms)
	s.diskLimits = newDiskLimits(diskLimitsConfig{
		Machine: s.machine, Survey: cfg.DiskSurvey, Volume: cfg.Volume, OnChanged: s.diskLimitChanged, Now: s.epoch.Now, Log: s.log,
	})
	s.trimmer = newTrimmer(trimConfig{
		Machine: s.machine, CommandBytes: cfg.CommandBytes, TrimBytes: cfg.TrimBytes, HasDiskLimit: s.diskLimits.affects,
		Now: s.epoch.Now, Log: s.log, Trimmed: s.metrics.trimmed,
	})
	s.limiter = newLimiter(limiterConfig{
		Machine: s.machine, Raft: cfg.Raft, Clock: cfg.Clock, Now: s.epoch.Now, Started: s.epoch.Started(),
		CommandBytes: cfg.CommandBytes, Log: s.log,
		Cursors: cursors, DeadLetters: s.deadLetters, Alarms: s.alarms, Backpressure: s.backpressure, Trimmer: s.trimmer,
	})
}

// wireIngest creates the components that store publishes.
func (s *leaderState) wireIngest(cursors *cursorPort) {
	cfg := &ingestConfig{
		Shard: s.cfg.Shard, ShardCount: s.cfg.ShardCount, Shards: s.cfg.Shards,
		Machine: s.machine, Raft: s.cfg.Raft, Epoch: s.epoch, Reader: s.reader, Log: s.log, Metrics: s.metrics,
		Memory: s.cfg.Memory, DiskShare: s.cfg.DiskShare, UploadSpace: s.cfg.UploadSpace, ShortOfLog: s.cfg.ShortOfLog, Volume: s.cfg.Volume,
		CommandBytes: s.cfg.CommandBytes, DedupBytes: s.cfg.DedupBytes, StreamIdleTimeout: s.cfg.StreamIdleTimeout,
	}
	s.transactions = newTransactions(cfg, s.sessions, s.settlements)
	s.ingest = newIngest(cfg, cursors, s.alarms, s.backpressure, s.diskLimits, s.limiter, s.transactions)
}

// wireRequests creates the components that serve meta and the operators.
func (s *leaderState) wireRequests() {
	e := s.env
	s.control = &control{
		env: e, links: s.links, deadLetters: s.deadLetters, limiter: s.limiter, transactions: s.transactions,
		onDeleted: s.cursorDeleted, onLimitsChanged: s.limitsChanged,
	}
	s.seeker = &seeker{
		env: e, dispatcher: s.dispatcher, links: s.links, deadLetters: s.deadLetters, onSought: s.cursorSought,
		backfill: newBackfill(e.machine, e.epoch, s.reads.pacer),
	}
	s.inspector = &inspector{
		env: e, dispatcher: s.dispatcher, holders: s.holders, deadLetters: s.deadLetters, backpressure: s.backpressure,
		limiter: s.limiter, transactions: s.transactions, ingest: s.ingest, stored: newStoredReader(e.machine, e.cfg.Raft, e.rates),
	}
}

// End implements loop.State. It closes the sessions and fails the requests that wait.
func (s *leaderState) End(reason string) {
	s.ingest.end()
	for _, c := range s.dispatcher.cursors {
		s.cfg.DispatchBudget.release(&c.charge, c.payer)
	}
	s.metrics.setLeading(false)
	s.log.Log(context.Background(), loop.EndLevel(reason), "no longer leading", "term", s.epoch.Term(), "reason", reason)
	s.stopServing()
	s.sessions.closeAll(reason)
	unknown := &rpc.UnavailableError{Text: "the leader changed: " + reason}
	s.control.failAll(unknown)
	s.seeker.failAll(unknown)
	s.deadLetters.failAll(unknown)
	s.transactions.failAll(unknown)
}

// Step implements loop.State.
func (s *leaderState) Step() time.Duration {
	if timeline := s.cfg.Raft.Timeline(); timeline != s.timeline {
		// The mapping from wall time to elapsed time has changed, and with it the deadlines that are given in wall
		// time.
		s.timeline = timeline
		s.machine.Reschedule(timeline)
		s.dispatcher.timelineChanged()
	}
	s.ingest.reportMemory()
	now := s.epoch.Now()
	if due(&s.nextTick, now, tickInterval) {
		s.tick()
	}
	if !s.epoch.Proposing() {
		if s.dispatcher.evicted {
			// The next batch may stop the same cursors again, so a subscription that stays at its limit would get nothing.
			s.dispatcher.evicted = false
			s.dispatcher.run()
		}
		s.propose()
	}
	s.deadLetters.startMove()
	more := s.dispatcher.run()
	s.sessions.flush()

	switch {
	case more:
		return 0
	case s.epoch.Proposing():
		// The result of the command wakes the loop. No expiry scan can run before then.
		return min(s.nextTick.Sub(now), s.dispatcher.timers.untilNext())
	case s.dispatcher.needsBatch() || s.deadLetters.hasPending() || s.ingest.hasAborts():
		return 0 // no incoming message would start the batch that these wait for
	}
	return min(s.nextTick.Sub(now), s.limiter.untilNextExpiry(), s.dispatcher.timers.untilNext())
}

// buildBatch lets each component add its operations to the next command. No command is in flight, so the state machine
// is the one that the command will be applied to. The order matters, because later steps decide on the backlogs as
// earlier steps leave them (batch.changes), and get what is left of the size limit.
func (s *leaderState) buildBatch(b *batch) {
	s.ingest.collectStreamOps(b)
	s.control.collectCursorUpdates(b)

	// Attaches come first because they replay the outcomes that waited for them. Departures come last because a link
	// detaches only with all of its outcomes, and a delivery with an outcome is not interrupted.
	s.links.collectAttaches(b)
	s.outcomes.collect(b)
	s.links.collectDepartures(b)

	// Nothing else may drop messages while dead letters are pending, or it could drop one that should be moved.
	s.deadLetters.collect(b)
	mayDrop := !s.deadLetters.hasPending()
	if mayDrop {
		s.control.collectOperations(b) // after outcomes, which are older; before limits, which then have less to drop
		s.alarms.collect(b)
		s.limiter.collectDrops(b) // before publishes, so that a new leader restores the limits first
		s.deadLetters.collectDead(b)
	}
	s.limiter.collectResumes(b)
	s.seeker.collect(b, s.ingest.hasPublishes())
	s.diskLimits.collect(b)
	s.trimmer.collect(b)

	// Publishes must see which uploads and deduplication pages the command deletes. They stay out of a command that
	// changes subscriptions or limits, because admission would use stale state.
	s.ingest.collectCleanup(b)
	if !s.ingest.waitsForLogSpace() {
		if mayDrop && !b.changesSubscriptions() {
			s.ingest.collectPublishes(b)
		}
		s.ingest.collectParts(b) // after publishes, because a first part takes a seq that admission has not projected
	}
	s.transactions.collectEnds(b)
	s.dispatcher.marks.collect(b)
	s.dispatcher.collectClock(b)
}

// batchApplied lets each component act on the applied command. Backlog changes come before new messages and new links,
// so that those find the cursors up to date, and requests are answered last.
func (s *leaderState) batchApplied(b *batch, res *shard.Result) {
	s.ingest.streamsOpened(res)
	s.dispatcher.applied(b, res.Time)
	s.outcomes.applied(s.deadLetters.begin)
	s.limiter.applied(b)
	s.seeker.applied()
	s.ingest.applied(b, res)
	s.transactions.applied()
	s.links.applied(b, res)
	s.deadLetters.applied()
	s.diskLimits.applied(b)
	s.control.applied(b, res)
	s.trimmer.applied(res)
	s.backpressure.update()
}

// propose builds a batch and proposes it unless it is empty.
func (s *leaderState) propose() {
	b := &s.batch
	b.reset()
	s.buildBatch(b)
	if b.cmd.Empty() {
		// The state already is what the requests ask for.
		s.deadLetters.applied()
		s.control.applied(b, new(shard.Result))
		return
	}
	s.dispatcher.proposing(b)
	data := b.cmd.EncodeAt(make([]byte, 0, b.size+b.size/8+512), s.cfg.FeatureLevel())
	start, size := s.epoch.Now(), len(data)
	s.epoch.Propose(data, func(result any) {
		s.metrics.batchApplied(s.epoch.Now().Sub(start), len(b.cmd.Publish), size)
		s.proposalApplied(b, result)
	})
}

func (s *leaderState) proposalApplied(b *batch, result any) {
	res, ok := result.(*shard.Result)
	if !ok {
		s.log.Error("the state machine returned a result of the wrong type")
		s.epoch.End("the state machine is not a shard")
		return
	}
	if res.Err != nil {
		s.log.Error("the shard cannot decode its leader's command", "error", res.Err)
		s.epoch.End("a command was malformed")
		return
	}
	s.batchApplied(b, res)
	b.reset() // release the payloads

	// A fault means that this leader's view disagrees with the state machine, so it is rebuilt.
	for _, f := range res.Faults {
		s.metrics.faults.Inc()
		s.log.Error("the state machine skipped an operation", "op", f.Op, "item", f.Item, "subscription", f.Sub, "reason", f.Reason)
	}
	if len(res.Faults) > 0 {
		s.epoch.Restart("the state machine skipped an operation")
	}
}

// scanIntervalPerCursor spaces out the work that visits every cursor, so that it takes a small share of the loop's time
// however many there are. It is every tick up to 4,000 cursors, and every 5 s with 100,000.
const scanIntervalPerCursor = 50 * time.Microsecond

func (s *leaderState) tick() {
	s.backpressure.poll()
	s.cfg.DispatchBudget.refresh()
	s.dispatcher.tick()
	s.alarms.tick()
	if due(&s.nextScan, s.epoch.Now(), max(tickInterval, time.Duration(len(s.dispatcher.cursors))*scanIntervalPerCursor)) {
		s.metrics.update(loopUsage{
			Sessions: s.sessions.len(), Links: s.links.bound, InFlight: s.dispatcher.unacked(),
			QueuedBytes: s.ingest.queuedBytes(), CacheBytes: s.topics.cache.size(),
		})
		s.inspector.tick()
		s.notifier.tick(s.dispatcher.find)
		s.dispatcher.releaseIdle()
		s.stallAlarms.tick(s.dispatcher.subscribed)
	}
	s.holders.tick()
	s.limiter.tick()
	s.trimmer.tick()
	s.transactions.tick()
	s.ingest.tick()
	s.control.tick()
}

// receive passes a session's messages to the components, in order.
func (s *leaderState) receive(from *session, messages []rpc.Message) {
	for _, m := range messages {
		if from.closed {
			return
		}
		if !from.welcomed {
			from.reset("message before Welcome")
			return
		}
		switch m := m.(type) {
		case *rpc.PublishBatch:
			s.ingest.queuePublishes(from.stream, m.Items)
		case *pb.TransactionFragment:
			from.stream.addFragment(m.Data)
		case *rpc.UploadPart:
			s.ingest.queuePart(from.stream, m)
		case *pb.ActiveUploads:
			s.ingest.retainUploads(from.stream, m.Uploads)
		case *pb.AckRefusals:
			s.ingest.ackRefusals(from.stream, m.Through)
		case *pb.AttachPrefix:
			s.links.attachPrefix(from, m)
		case *pb.Attach:
			s.links.attach(from, m)
		case *rpc.Outcome:
			s.links.outcome(from, m)
		case *pb.Detach:
			s.links.detach(from, m)
		case *pb.ReattachDone:
			s.holders.reattachDone(from)
		case *pb.Credit:
			s.dispatcher.setCredit(from, m)
		case *pb.DeliveryWindow:
			s.dispatcher.raiseWindow(from, m)
		case *pb.FetchTail:
			s.reads.fetchTail(from, m)
		default:
			from.reset("unexpected message " + rpc.Name(m))
		}
	}
}

// The remaining methods broadcast an event to the components that it concerns.

func (s *leaderState) sessionClosed(closed *session) {
	s.ingest.sessionClosed(closed.stream)
	s.links.sessionClosed(closed)
}

func (s *leaderState) limitsChanged(cur *shard.Cursor) {
	s.limiter.limitsChanged(cur)
	s.deadLetters.scanLater(cur.Sub)
	s.backpressure.limitsChanged(cur)
	s.dispatcher.limitsChanged(cur)
}

func (s *leaderState) diskLimitChanged(cur *shard.Cursor) {
	s.limiter.maybeResume(cur.Sub)
	s.trimmer.watch(cur.Topic)
}

// cursorSought is called with a cursor as a seek has left it.
func (s *leaderState) cursorSought(cur *shard.Cursor) {
	s.dispatcher.restart(s.dispatcher.find(cur.Sub), cur, s.deadLetters.moveDropped)
	s.limiter.cursorDeleted(cur.Sub) // it is no longer suspended
	for cause, dropped := range cur.ByCause {
		s.alarms.countDropped(cur.Sub, model.Cause(cause), dropped.Messages)
	}
	s.limitsChanged(cur)
	s.rates.restart(cur, s.epoch.Now())
	s.trimmer.watch(cur.Topic)
}

// cursorDeleted is called with a cursor as it was before it was deleted.
func (s *leaderState) cursorDeleted(cur *shard.Cursor) {
	s.limiter.cursorDeleted(cur.Sub)
	s.diskLimits.remove(cur.Sub)
	s.links.cursorDeleted(cur.Sub)
	s.deadLetters.cursorDeleted(cur.Sub)
	if _, ok := s.machine.Topic(cur.Topic); !ok {
		s.topics.remove(cur.Topic)
		s.ingest.topicDeleted(cur.Topic)
		s.backpressure.topicDeleted(cur.Topic)
	}
	s.trimmer.watch(cur.Topic)
}
