package leader

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/leader/alarm"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/leader/droplog"
	"github.com/posthouse/posthouse/waypoint/internal/leader/ingest"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/leader/lastvalue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/peer"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/leader/replay"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// leaderState is the in-memory state of a shard's leader for one epoch (an uninterrupted period of leadership). Only one
// goroutine, the loop, may use the state and its components.
//
// The loop passes the routers' messages to leaderState.receive, and the components queue the resulting work. Whenever no command
// is in flight, Step has the components add that work to a batch (buildBatch), and proposes the batch as one Raft command. When
// the command has been applied, batchApplied lets the components act on the result.
type leaderState struct {
	*env

	sessions     *peer.Table
	feeds        *feedTable
	reads        *readAhead
	notifier     *statusNotifier
	dispatcher   *dispatcher
	holders      *holderTracker
	outcomes     *outcomeQueue
	links        *linkManager
	deadLetters  *deadLetters
	settlements  *settlements
	alarms       *alarm.Alarms
	stallAlarms  *alarm.Stalls
	backpressure *pressure.Backpressure
	diskLimits   *disk.Limits
	trimmer      *disk.Trimmer
	limiter      *limiter.Limiter
	lastValues   *lastvalue.Table
	transactions *ingest.Transactions
	ingest       *ingest.Ingest
	control      *control
	idleQueues   *idleQueues
	seeker       *seeker
	rebinder     *rebinder
	pruner       *droplog.Pruner
	redeliverer  *droplog.Redeliverer
	inspector    *inspector
	pendingDrops *pendingDrops

	batch       batch.Batch           // the batch that is being built or is in flight; reused
	linger      batch.Linger          // delays the next batch briefly, so that more publishers can join it
	timeline    *clustertime.Timeline // the mapping from wall time to elapsed time that the deadlines are based on
	nextTick    time.Time
	nextScan    time.Time
	stopServing func()

	heldRequests []heldRequest
}

// newLeaderState builds the state from the applied state machine and starts accepting sessions.
func newLeaderState(e *env) *leaderState {
	s := &leaderState{env: e, timeline: e.cfg.Raft.Timeline()}
	e.machine.Reschedule(s.timeline)
	e.rates.Reset()

	s.sessions = peer.NewTable(peer.Config{Term: e.epoch.Term(), Guard: e.cfg.Guard, Machine: e.machine, Log: e.log})
	cursors := s.wireDelivery()
	s.wireLimits(cursors)
	s.wireIngest(cursors)
	s.wireDrops(cursors)
	s.wireRequests()

	e.log.Debug("this node now leads the shard", "term", e.epoch.Term(), "index", e.machine.Index())
	e.metrics.SetLeading(true)
	s.stopServing = e.cfg.Serve(e.epoch.Term(), &server{s})
	return s
}

// wireDelivery creates the components that send and settle messages.
func (s *leaderState) wireDelivery() *cursorPort {
	e := s.env
	s.feeds = newFeedTable(e)
	s.notifier = &statusNotifier{env: e}
	s.dispatcher = newDispatcher(e, s.notifier)
	s.reads = s.dispatcher.reads
	s.holders = newHolderTracker(e, s.sessions, s.dispatcher)
	s.outcomes = &outcomeQueue{env: e, dispatcher: s.dispatcher}
	s.links = &linkManager{
		env: e, feeds: s.feeds, reads: s.reads, notifier: s.notifier, dispatcher: s.dispatcher, holders: s.holders,
		outcomes: s.outcomes,
	}
	s.deadLetters = newDeadLetters(e, s.dispatcher, s.links)
	s.settlements = &settlements{
		env: e, locks: s.dispatcher.locks, dispatcher: s.dispatcher, deadLetters: s.deadLetters, outcomes: s.outcomes,
	}
	return &cursorPort{feeds: s.feeds, dispatcher: s.dispatcher, deadLetters: s.deadLetters}
}

// wireLimits creates the components that bound the backlogs and report on them.
func (s *leaderState) wireLimits(cursors *cursorPort) {
	cfg := s.cfg
	alarms := alarm.Config{
		Shard: cfg.Shard, Machine: s.machine, Raft: cfg.Raft, Now: s.epoch.Now, Events: cfg.Events, Log: s.log, Metrics: s.metrics,
		HasSubscriber: func(sub uint64) bool { return s.dispatcher.find(sub).hasSubscriber() },
		Counted:       func(cur *shard.Cursor) (shard.Totals, bool) { return s.limiter.Counted(cur) },
	}
	s.alarms = alarm.New(alarms)
	s.stallAlarms = alarm.NewStalls(alarms)
	s.backpressure = pressure.New(pressure.Config{
		Machine: s.machine, Pressure: cfg.Pressure, Broadcast: s.sessions.Broadcast, Log: s.log, Level: s.metrics.Pressure,
	}, s.alarms)
	s.diskLimits = disk.NewLimits(disk.LimitsConfig{
		Machine: s.machine, Survey: cfg.DiskSurvey, Volume: cfg.Volume, OnChanged: s.diskLimitChanged, Now: s.epoch.Now, Log: s.log,
	})
	s.trimmer = disk.NewTrimmer(disk.TrimConfig{
		Machine: s.machine, CommandBytes: cfg.CommandBytes, TrimBytes: cfg.TrimBytes, HasDiskLimit: s.diskLimits.Affects,
		Now: s.epoch.Now, Log: s.log,
	})
	s.lastValues = lastvalue.New(lastvalue.Config{
		Machine: s.machine, Epoch: s.epoch, Reader: s.reader, Budget: cfg.DispatchBudget,
		Log: s.log, Unindexed: s.metrics.Unindexed, IsFree: cursors.isFree, OnLoaded: s.keysLoaded,
	})
	s.dispatcher.lastValues = s.lastValues
	s.outcomes.isRefusing = s.backpressure.IsRefusing
	s.limiter = limiter.New(limiter.Config{
		Machine: s.machine, Raft: cfg.Raft, Clock: cfg.Clock, Now: s.epoch.Now, Started: s.epoch.Started(),
		CommandBytes: cfg.CommandBytes, Log: s.log, LastValues: s.lastValues, MayPostpone: s.mayPostponeDrops,
		Cursors: cursors, DeadLetters: s.deadLetters, Alarms: s.alarms, Backpressure: s.backpressure, Trimmer: s.trimmer,
	})
	s.dispatcher.maybeResume = s.limiter.MaybeResume
}

// mayPostponeDrops reports whether disk space allows drops to be postponed, and every possible next leader knows about them.
// Disk space counts as low earlier for an unbounded backlog, because its pending drops count toward the size at which it stops.
func (s *leaderState) mayPostponeDrops(isUnbounded bool) bool {
	pressure, survey := s.backpressure.Current(), s.cfg.DiskSurvey()
	isDiskLow := (pressure.Level != rpc.LevelOK && pressure.Reason == model.ReasonDisk) || (survey != nil && survey.Threshold > 0)
	mayBeStopped := isUnbounded && survey != nil && survey.StopUnbounded > 0
	return !isDiskLow && !mayBeStopped && s.cfg.FeatureLevel() >= storage.SafeDefaultsLevel
}

// wireIngest creates the components that store publishes.
func (s *leaderState) wireIngest(cursors *cursorPort) {
	cfg := &ingest.Config{
		Shard: s.cfg.Shard, ShardCount: s.cfg.ShardCount, Shards: s.cfg.Shards,
		Machine: s.machine, Raft: s.cfg.Raft, Epoch: s.epoch, Reader: s.reader, Log: s.log, Metrics: s.metrics, LastValues: s.lastValues,
		Memory: s.cfg.Memory, DiskShare: s.cfg.DiskShare, UploadSpace: s.cfg.UploadSpace,
		ShortOfLog: s.cfg.ShortOfLog, Volume: s.cfg.Volume, SourceBytes: s.cfg.SourceBytes, IsStuck: s.deadLetters.isStuck,
		CommandBytes: s.cfg.CommandBytes, DedupBytes: s.cfg.DedupBytes, StreamIdleTimeout: s.cfg.StreamIdleTimeout,
		HasSubscriber: func(sub uint64) bool { return s.dispatcher.find(sub).hasSubscriber() },
	}
	s.transactions = ingest.NewTransactions(cfg, s.sessions, s.settlements)
	s.ingest = ingest.New(cfg, cursors, s.alarms, s.backpressure, s.diskLimits, s.limiter, s.transactions)
}

// wireDrops creates the components for dropped messages.
func (s *leaderState) wireDrops(cursors *cursorPort) {
	cfg := s.cfg
	drops := &droplog.Config{
		Machine: s.machine, Raft: cfg.Raft, Epoch: s.epoch, Clock: cfg.Clock, CommandBytes: cfg.CommandBytes, Log: s.log,
		Allowance: cfg.DropAllowance, Quota: cfg.DropQuota, Trimmer: s.trimmer, Limiter: s.limiter, Dispatch: cursors,
		Reserved: s.transactions.Reserved, ReadVerified: s.readVerified,
	}
	s.pruner = droplog.NewPruner(drops)
	s.redeliverer = droplog.NewRedeliverer(drops)
}

// wireRequests creates the components that serve meta and the operators.
func (s *leaderState) wireRequests() {
	e := s.env
	s.control = &control{
		env: e, links: s.links, deadLetters: s.deadLetters, limiter: s.limiter, transactions: s.transactions,
		onDeleted: s.cursorDeleted, onLimitsChanged: s.limitsChanged,
	}
	s.pendingDrops = &pendingDrops{env: e, limiter: s.limiter, pruner: s.pruner}
	s.idleQueues = &idleQueues{env: e, links: s.links, idle: map[uint64]idleQueue{}}
	s.seeker = &seeker{
		env: e, dispatcher: s.dispatcher, links: s.links, deadLetters: s.deadLetters, onSought: s.cursorSought,
		backfill: replay.NewBackfill(e.machine, e.epoch, s.reads.pacer),
	}
	s.rebinder = &rebinder{env: e, onRebound: s.cursorRebound}
	s.inspector = &inspector{
		env: e, dispatcher: s.dispatcher, holders: s.holders, deadLetters: s.deadLetters, backpressure: s.backpressure,
		limiter: s.limiter, transactions: s.transactions, ingest: s.ingest, pruner: s.pruner,
		stored: inspect.NewReader(e.machine, e.cfg.Raft, e.rates),
	}
}

// End implements loop.State. It closes the sessions and fails the requests that wait.
func (s *leaderState) End(reason string) {
	s.ingest.End()
	s.lastValues.End()
	for _, c := range s.dispatcher.cursors {
		s.cfg.DispatchBudget.Release(&c.charge, c.payer)
	}
	s.metrics.SetLeading(false)
	s.log.Log(context.Background(), loop.EndLevel(reason), "no longer leading", "term", s.epoch.Term(), "reason", reason)
	s.stopServing()
	s.sessions.CloseAll(reason)
	unknown := &rpc.UnavailableError{Text: "the leader changed: " + reason}
	s.pendingDrops.failAll()
	s.control.failAll(unknown)
	s.seeker.failAll(unknown)
	s.rebinder.failAll(unknown)
	s.redeliverer.FailAll(unknown)
	s.deadLetters.failAll(unknown)
	s.transactions.FailAll(unknown)
	for _, r := range s.heldRequests {
		r.reply(nil, s.epoch.NotLeader())
	}
}

// Step implements loop.State. It runs the periodic work, proposes the next batch if possible, and sends deliveries. The result is
// how long the loop may sleep unless an event arrives.
func (s *leaderState) Step() time.Duration {
	if timeline := s.cfg.Raft.Timeline(); timeline != s.timeline {
		// The mapping from wall time to elapsed time has changed, so recompute the deadlines that are given in wall time.
		s.timeline = timeline
		s.machine.Reschedule(timeline)
		s.dispatcher.timelineChanged()
	}
	s.ingest.ReportMemory()
	now := s.epoch.Now()
	if loop.Due(&s.nextTick, now, loop.TickInterval) {
		s.tick()
	}
	if s.ingest.QueuedBytes() >= int64(s.cfg.CommandBytes) {
		s.linger.Stop()
	}
	linger := s.linger.Remaining(now)
	if !s.epoch.Proposing() && linger == 0 {
		if s.dispatcher.evicted {
			// A subscription delivers nothing while a batch is evicting (dropping) its messages to enforce a limit. The last
			// batch did that, so deliver now, before the next batch can pause the same subscriptions again. Otherwise a
			// subscription that stays at its limit would get no deliveries.
			s.dispatcher.evicted = false
			s.dispatcher.run()
		}
		s.propose()
	}
	s.deadLetters.startMove()
	more := s.dispatcher.run()
	s.sessions.Flush()

	switch {
	case more:
		return 0
	case s.epoch.Proposing():
		// A command is in flight, and its result will wake the loop. Do not wake for the next message expiry (UntilNextExpiry),
		// because dropping an expired message takes a new batch, which must wait for that result anyway.
		return min(s.nextTick.Sub(now), s.dispatcher.timers.untilNext())
	case linger > 0:
		// The next batch is being delayed so that more publishes can join it. Do not wake early for other work that needs a
		// batch: that work would get a command of its own, and the publishes would have to wait behind that command.
		return min(linger, s.dispatcher.timers.untilNext())
	case s.dispatcher.needsBatch() || s.deadLetters.hasPending() || s.ingest.HasAborts(),
		s.limiter.IsCatchingUp() || len(s.pendingDrops.waiting) > 0:
		return 0 // These components need a batch, and no incoming event would wake the loop for them, so do not sleep.
	}
	sleep := min(s.nextTick.Sub(now), s.limiter.UntilNextExpiry(), s.dispatcher.timers.untilNext())
	if hold := &s.dispatcher.hold; hold.IsHolding() {
		return min(sleep, hold.Remaining(now))
	}
	return sleep
}

// buildBatch lets each component add operations to the next command. No command is in flight, so the components see exactly the
// state that the command will be applied to. The order matters, because later steps see the backlogs as earlier steps leave them
// (Batch.Changes), and get only the space that is left in the command.
func (s *leaderState) buildBatch(b *batch.Batch) {
	s.pendingDrops.beginBatch()
	s.idleQueues.openHeld()
	s.ingest.CollectStreamOps(b)
	s.control.collectCursorUpdates(b)

	// The order of these three calls matters:
	//   - An attach queues the outcomes that arrived while the link was attaching, so attaches come first.
	//   - Departures (links that end) come last. A link may detach only once its outcomes are in a batch. Also, a departure
	//     counts the link's unsettled deliveries as interrupted attempts, which must not include those with an outcome.
	s.links.collectAttaches(b)
	s.outcomes.collect(b)
	s.links.collectDepartures(b)
	s.pendingDrops.collectAttaches(b)

	// deadLetters may need several batches to find the messages that are to be dead-lettered. Until it has finished, no other
	// component may drop messages, because a message that should be dead-lettered could be dropped instead.
	s.deadLetters.collect(b)
	mayDrop := !s.deadLetters.hasPending()
	if mayDrop {
		// The drops that operators request come after the consumers' outcomes, because the outcomes are older. They come before
		// the drops for limits, so that the limits have less to drop.
		s.control.collectOperations(b)
		s.alarms.Collect(b)
		s.lastValues.Collect(b)
		// The drops for limits precede publishes, so that a new leader brings the backlogs back within their limits before it
		// admits more messages.
		s.pendingDrops.collect(b)
		s.limiter.CollectDrops(b)
		s.deadLetters.collectDisposals(b)
	}
	s.limiter.CollectResumes(b)
	if !s.ingest.WaitsForLogSpace() {
		s.rebinder.collect(b, s.ingest.HasPublishes())
	}
	s.seeker.collect(b, s.ingest.HasPublishes())
	s.diskLimits.Collect(b)
	s.pruner.Collect(b)
	s.trimmer.Collect(b)

	// The cleanup deletes uploads and deduplication state. It precedes publishes, which must see those deletions.
	//
	// A command that changes subscriptions or limits takes no publishes, because they would be checked against the old state.
	s.ingest.CollectCleanup(b)
	if !s.ingest.WaitsForLogSpace() {
		if mayDrop && !b.ChangesSubscriptions() {
			// A batch takes either redeliveries of dropped messages or publishes, but not both. The redeliverer and ingest each
			// predict the feed positions that their new messages will get, without counting the messages that the other adds.
			if !s.redeliverer.Collect(b, s.ingest.HasPublishes()) {
				s.ingest.CollectPublishes(b)
			}
		}
		// The parts of uploads (large messages that arrive in pieces) follow publishes. An upload's first part takes a sequence
		// number (seq), which would shift the seqs that were predicted for the publishes.
		s.ingest.CollectParts(b)
	}
	s.transactions.CollectEnds(b)
	s.dispatcher.marks.collect(b)
	s.dispatcher.collectClock(b)
}

// batchApplied lets each component act on the applied command. Backlog changes come first, so that the cursors are up to date for
// new messages and new links. Requests are answered last.
func (s *leaderState) batchApplied(b *batch.Batch, res *shard.Result) {
	s.ingest.StreamsOpened(res)
	s.feeds.applied(&b.Cmd)
	s.rebinder.applied()
	s.dispatcher.applied(b, res.Time)
	s.outcomes.applied(s.deadLetters.begin)
	s.limiter.Applied(b)
	s.lastValues.Applied(b)
	s.seeker.applied()
	s.dispatcher.gapsGrew(res.UpstreamGaps)
	s.ingest.Applied(b, res)
	s.redeliverer.Applied(res)
	s.pruner.Applied(b)
	s.transactions.Applied()
	s.links.applied(b, res)
	s.deadLetters.applied()
	s.diskLimits.Applied(b)
	s.control.applied(b, res)
	s.backpressure.Update()
	s.serveHeldRequests()
}

// propose builds a batch or extends the held one, and proposes the batch unless it is empty or is still held.
func (s *leaderState) propose() {
	b := &s.batch
	hold := &s.dispatcher.hold
	if !hold.IsHolding() {
		b.Reset()
	}
	s.buildBatch(b)
	if hold.Keeps(b, s.epoch.Now()) || b.Cmd.Empty() {
		// buildBatch may have taken requests that turned out to need no operation. No command is proposed, so answer these
		// requests now.
		s.links.refusalsApplied()
		s.deadLetters.applied()
		s.control.applied(b, new(shard.Result))
		return
	}
	s.dispatcher.proposing(b)
	data := b.Cmd.EncodeAt(make([]byte, 0, b.Size+b.Size/8+512), s.cfg.FeatureLevel())
	start, size := s.epoch.Now(), len(data)
	s.epoch.Propose(data, func(result any) {
		took := s.epoch.Now().Sub(start)
		s.metrics.BatchApplied(took)
		// Delay the next batch only if it would not be full anyway. Estimate its size as the queued publishes plus the size of
		// this command, because the publishers that were just acknowledged will probably send as much again.
		if hasRoom := int64(size)+s.ingest.QueuedBytes() < int64(s.cfg.CommandBytes); hasRoom {
			s.linger.Applied(s.epoch.Now(), took, s.ingest.ProposedItems())
		}
		s.proposalApplied(b, result)
	})
}

func (s *leaderState) proposalApplied(b *batch.Batch, result any) {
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
	b.Reset() // release the payloads

	// A fault is an operation that the state machine has skipped as invalid. It means that this leader's in-memory state
	// disagrees with the state machine, so restart the epoch, which rebuilds that state.
	for _, f := range res.Faults {
		s.metrics.Faults.Inc()
		s.log.Error("the state machine skipped an operation", "op", f.Op, "item", f.Item, "subscription", f.Sub, "reason", f.Reason)
	}
	if len(res.Faults) > 0 {
		s.epoch.Restart("the state machine skipped an operation")
	}
}

// scanIntervalPerCursor spaces out the work that visits every active cursor, so that the work takes a small share of the loop's
// time however many cursors there are. The work runs on every tick with up to 4,000 cursors, and every 5 s with 100,000.
const scanIntervalPerCursor = 50 * time.Microsecond

func (s *leaderState) tick() {
	s.backpressure.Poll()
	s.cfg.DispatchBudget.Refresh()
	s.dispatcher.tick()
	s.alarms.Tick()
	if loop.Due(&s.nextScan, s.epoch.Now(), max(loop.TickInterval, time.Duration(len(s.dispatcher.active))*scanIntervalPerCursor)) {
		s.metrics.Update(s.links.bound, s.dispatcher.unacked())
		s.inspector.tick()
		s.notifier.tick(s.dispatcher.find)
		s.dispatcher.releaseIdle()
		s.stallAlarms.Tick(s.dispatcher.subscribed)
	}
	s.holders.tick()
	s.limiter.Tick()
	s.lastValues.Tick()
	s.pruner.Tick()
	s.trimmer.Tick()
	s.transactions.Tick()
	s.ingest.Tick()
	s.idleQueues.tick()
}

// receive passes a session's messages to the components, in order.
func (s *leaderState) receive(from *session, messages []rpc.Message) {
	for _, m := range messages {
		if from.Closed {
			return
		}
		if !from.Welcomed {
			from.Reset("message before Welcome")
			return
		}
		switch m := m.(type) {
		case *rpc.PublishBatch:
			s.linger.Arrived(len(m.Items))
			s.ingest.QueuePublishes(from.stream, m.Items)
		case *pb.TransactionFragment:
			from.stream.AddFragment(m.Data)
		case *rpc.UploadPart:
			s.ingest.QueuePart(from.stream, m)
		case *pb.ActiveUploads:
			s.ingest.RetainUploads(from.stream, m.Uploads)
		case *pb.AckRefusals:
			s.ingest.AckRefusals(from.stream, m.Through)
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
			from.Reset("unexpected message " + rpc.Name(m))
		}
	}
}
