package ingest

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/alarm"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/peer"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Ingest is the part of a shard's leader that receives the routers' publishes, and adds them to the batch, which is the next Raft
// command. An Ingest lasts for one epoch (one uninterrupted period of leadership). doc.go defines the other terms.
//
// A publish stream is one router's numbered sequence of publishes to this shard. The stream continues across sessions, which are
// the router's connections to a leader. A session starts with OpenStream, and the leader answers with a Welcome, which tells the
// router where to resume. QueuePublishes then queues the session's items, the Collect methods add the items to a batch, and
// Applied acknowledges them. The fields named proposed... describe the batch that is being built or is in flight.
//
// A router publishes only the start of a large message, and sends the rest ahead as an upload, in pieces called parts. A
// "transaction part" is unrelated: it is one shard's share of a transaction.
type Ingest struct {
	cfg          *Config
	dispatch     Dispatch
	alarms       *alarm.Alarms
	backpressure *pressure.Backpressure
	limiter      *limiter.Limiter
	transactions *Transactions
	settlements  Locks

	churn         churnPacer
	sources       batchSources
	cooldowns     work.Cooldowns
	wide          work.WideSlots
	uploadLimiter *disk.UploadLimiter

	// Work for the next batch.
	opening     []streamOpen
	acking      []*Stream           // streams whose router has acknowledged refusals
	senders     queue.Ring[*Stream] // streams with queued publishes
	uploads     queue.Ring[*upload] // uploads with queued parts
	liveUploads []liveUploads
	aborts      []shard.UploadID
	streamsDue  bool // the next batch looks for idle streams
	pagesDue    bool // The next batch looks for obsolete pages (groups of deduplication keys).

	open         map[*Stream]struct{}     // the streams whose session is open
	disconnected map[uint64]time.Time     // By stream ID, when the stream's most recent session ended, if that was in this epoch.
	selectors    map[uint64]*feedSelector // by feed
	reported     int64                    // this leader's queued bytes, as last reported to Config.Memory

	nextStreamScan, nextPageScan time.Time
	nextSourceScan               time.Time
	// A forwarded message waits for room in a full subscription until consumerProgressTimeout passes without an acknowledgment.
	// While a consumer is attached, foundFullAt holds the start of that timeout, by subscription ID: the Raft group's time at
	// which a forwarding rule first found the subscription full after its latest acknowledgment. See isConsumerProgressing.
	foundFullAt map[uint64]int64
	overflows   overflowWatch
	lastStored  time.Time // when a batch with publishes or parts was last applied

	proposedOpens []*Stream // parallel to the command's OpenStream
	// proposedPublishes is in the order of Command.Publish, where a transaction's part is followed by the part's publishes.
	proposedPublishes []publish
	proposedFeeds     []*batchFeed
	proposedUploads   []*upload
	endedUploads      map[shard.UploadID]struct{} // uploads that the batch aborts or publishes
	work              time.Duration               // the estimated work of the batch; see package work
	keys              int                         // deduplication keys that the batch may write
	// The limit on the disk space of the user who stores the most, as read for this batch. It is nil unless disk space is low.
	diskShare *disk.Share
	// decidedFirst is true if this batch takes the prepared parts of committed transactions before the sessions' publishes. The
	// order alternates from batch to batch, so that neither kind of work can starve the other.
	decidedFirst bool
}

// Stream is the ingest state of a session.
type Stream struct {
	*peer.Session
	deliveries Deliveries

	id      uint64              // 0 until the session is welcomed
	next    uint64              // the stream number that the next new publish must have
	queue   [][]rpc.PublishItem // the items of each received PublishBatch; no slice is empty
	sending bool                // the stream is in Ingest.senders
	uploads map[uint64]*upload  // the uploads with queued parts, by number
	// ackedThrough is the stream number up to which the router has confirmed that it received the refusals (Ingest.AckRefusals).
	// It is reset to 0 when the confirmation is added to a batch.
	ackedThrough uint64
	fragments    []byte // the start of a large transaction part, whose remainder arrives as the next item
	// part caches the decoded transaction part at the front of the queue, while the part waits for consumer links to attach.
	part  *batchPart
	turns work.Turns

	queuedBytes atomic.Int64 // The bytes of the publishes and parts that were received and are not yet in a batch.
}

// NewStream returns the state for a new session. deliveries gives access to the deliveries of the session's links. NewStream is
// safe to call off the loop.
func NewStream(s *peer.Session, deliveries Deliveries) *Stream {
	return &Stream{Session: s, deliveries: deliveries, uploads: map[uint64]*upload{}}
}

// AddFragment buffers the start of the next item's payload. A router sends a large transaction part in fragments.
func (p *Stream) AddFragment(data []byte) { p.fragments = append(p.fragments, data...) }

// pop removes the first publish from the queue.
func (p *Stream) pop() {
	items := p.queue[0]
	p.queue[0] = items[1:]
	if len(items) == 1 {
		p.queue[0] = nil // so that the queue's array does not keep the payloads
		p.queue = p.queue[1:]
	}
}

// lastQueued returns the number of the last publish in the queue, which must not be empty.
func (p *Stream) lastQueued() uint64 {
	items := p.queue[len(p.queue)-1]
	return items[len(items)-1].StreamSeq
}

// Charge adds the size of the publishes, upload parts and transaction fragments in messages to the stream's queued bytes, and
// returns the new total. It is safe to call off the loop.
func (p *Stream) Charge(messages []rpc.Message) int64 {
	size := int64(0)
	for _, m := range messages {
		switch m := m.(type) {
		case *rpc.PublishBatch:
			for i := range m.Items {
				size += publishBytes(&m.Items[i])
			}
		case *rpc.UploadPart:
			size += partBytes(m)
		case *pb.TransactionFragment:
			size += int64(len(m.Data))
		}
	}
	return p.queuedBytes.Add(size)
}

// publishBytes and partBytes return the approximate memory that a queued message takes.
func publishBytes(p *rpc.PublishItem) int64 {
	return int64(len(p.Payload) + len(p.Address) + len(p.User) + p.Origin.Bytes() + 64)
}
func partBytes(p *rpc.UploadPart) int64 {
	return int64(len(p.Payload) + len(p.Address) + len(p.User) + 64)
}

// streamOpen is a session that is waiting for a Welcome.
type streamOpen struct {
	stream *Stream
	id     uint64 // the stream that the router wants to resume; 0 if none
}

// New returns an Ingest without streams. t must have been created with the same cfg.
func New(cfg *Config, d Dispatch, a *alarm.Alarms, p *pressure.Backpressure, dl *disk.Limits, l *limiter.Limiter, t *Transactions) *Ingest {
	in := &Ingest{
		cfg: cfg, dispatch: d, alarms: a, backpressure: p, limiter: l, transactions: t, settlements: t.settlements,
		churn:         churnPacer{limits: dl, volume: cfg.Volume},
		uploadLimiter: disk.NewUploadLimiter(cfg.Machine, cfg.ShardCount, cfg.UploadSpace),
		overflows:     newOverflowWatch(),
		foundFullAt:   map[uint64]int64{},
		open:          map[*Stream]struct{}{},
		disconnected:  map[uint64]time.Time{},
		selectors:     map[uint64]*feedSelector{},
		endedUploads:  map[shard.UploadID]struct{}{},
	}
	if cfg.Memory != nil {
		in.wide = work.NewWideSlots(&cfg.Memory.Wide)
	}
	return in
}

// OpenStream queues a new session. The Welcome is sent only when no command is in flight. A command in flight may contain
// publishes from the router's previous session, and the Welcome's last number must include these publishes.
func (in *Ingest) OpenStream(s *Stream, id uint64) {
	in.open[s] = struct{}{}
	in.opening = append(in.opening, streamOpen{s, id})
}

// SessionClosed discards a stream's queued publishes and parts. The router resends them in the next session.
func (in *Ingest) SessionClosed(stream *Stream) {
	delete(in.open, stream)
	for _, u := range stream.uploads {
		// The upload stays in in.uploads, but CollectParts skips an upload without queued parts. The parts that are already
		// stored remain, so that the next session can continue the upload.
		u.parts = nil
	}
	stream.queue = nil
	stream.fragments = nil
	stream.part = nil
	clear(stream.uploads)
	if stream.id != 0 {
		in.disconnected[stream.id] = time.Now()
	}
}

// QueuePublishes queues items for a batch, and takes ownership of the slice. The stream numbers are checked when the items join a
// batch.
func (in *Ingest) QueuePublishes(stream *Stream, items []rpc.PublishItem) {
	if len(items) == 0 {
		return
	}
	if stream.fragments != nil {
		// The router has sent the start of a large transaction part ahead. The first item has the remainder.
		if !items[0].Transaction {
			stream.Reset("fragments without a transaction")
			return
		}
		items[0].Payload = append(stream.fragments, items[0].Payload...)
		stream.fragments = nil
	}
	stream.queue = append(stream.queue, items)
	if !stream.sending {
		stream.sending = true
		in.senders.Push(stream)
	}
}

// AckRefusals records that a router has received the refusals (the results of publishes that the shard refused to store) up to
// and including the given stream number. The shard keeps each refusal until then, in order to repeat it in the next Welcome.
func (in *Ingest) AckRefusals(s *Stream, through uint64) {
	if through == 0 {
		return
	}
	if s.ackedThrough == 0 {
		in.acking = append(in.acking, s)
	}
	s.ackedThrough = max(s.ackedThrough, through)
}

// pageScanInterval is how often obsolete deduplication pages are deleted.
const pageScanInterval = time.Second

// Tick schedules the periodic work for the next batch. Call it every loop.TickInterval.
func (in *Ingest) Tick() {
	in.churn.tick()
	now := in.cfg.Epoch.Now()
	if loop.Due(&in.nextStreamScan, now, min(10*time.Second, in.cfg.StreamIdleTimeout/4)) {
		in.streamsDue = true
	}
	if loop.Due(&in.nextPageScan, now, pageScanInterval) {
		in.pagesDue = true
	}
}

// CollectStreamOps welcomes the sessions whose stream already exists, and adds operations to the batch that create, update or
// delete streams.
func (in *Ingest) CollectStreamOps(b *batch.Batch) {
	for _, o := range in.opening {
		if !o.stream.Closed {
			in.collectOpen(b, o.stream, o.id)
		}
	}
	for _, s := range in.acking {
		// Record the acknowledgment even if the session has ended, because the router has received the refusals either way.
		b.Cmd.AckRefusals = append(b.Cmd.AckRefusals, &shard.AckRefusals{Stream: s.id, Through: s.ackedThrough})
		s.ackedThrough = 0
	}
	in.opening = queue.Emptied(in.opening)
	in.acking = queue.Emptied(in.acking)
	if in.streamsDue {
		in.streamsDue = false
		in.collectIdleStreams(b)
	}
}

// collectOpen welcomes a session, or first makes the batch create the session's stream. id is the stream that the router wants to
// resume, or 0.
func (in *Ingest) collectOpen(b *batch.Batch, s *Stream, id uint64) {
	if id != 0 {
		stream, ok := in.cfg.Machine.Stream(id)
		if !ok || stream.Router != s.Router || stream.Incarnation != s.Incarnation {
			// The stream was deleted, or is not this router's, so the router cannot resume it. Without the stream's last number,
			// the leader cannot tell which resent publishes are already stored.
			s.SendNow(&pb.StreamExpired{})
			s.Reset("the publish stream has expired")
			return
		}
		in.welcome(s, stream)
	} else if stream, ok := in.cfg.Machine.FindStream(s.Router, s.Incarnation); ok {
		// An earlier session has created the stream, but the router did not receive that Welcome.
		in.welcome(s, stream)
	} else {
		b.Cmd.OpenStream = append(b.Cmd.OpenStream, &shard.OpenStream{Router: s.Router, Incarnation: s.Incarnation})
		in.proposedOpens = append(in.proposedOpens, s)
	}
}

// StreamsOpened welcomes the sessions whose stream the batch has created.
func (in *Ingest) StreamsOpened(res *shard.Result) {
	for i, s := range in.proposedOpens {
		if !s.Closed {
			in.welcome(s, res.Streams[i])
		}
	}
	in.proposedOpens = queue.Emptied(in.proposedOpens)
}

func (in *Ingest) welcome(s *Stream, stream shard.PublishStream) {
	w := &pb.Welcome{Term: in.cfg.Epoch.Term(), Stream: stream.ID, LastSeq: stream.Last, Recovery: in.cfg.Machine.Recovery()}
	for _, r := range in.cfg.Machine.Refusals(stream.ID) {
		w.Refused = append(w.Refused, &pb.RefusedPublish{StreamSeq: r.Number, Refusal: r.Refusal})
	}
	s.id = stream.ID
	s.next = stream.Last + 1
	delete(in.disconnected, stream.ID)
	w.Pressure = in.backpressure.Current().Proto()
	s.SendWelcome(w)
	in.backpressure.SendRefusing(s.Send)
}

// ackRepeated answers a router that has resent publishes which the shard had already committed. from is the stream number of the
// first such publish. The acknowledgment repeats the original refusals, which ackRepeated reads from the state machine.
func (in *Ingest) ackRepeated(s *Stream, from uint64) {
	stream, ok := in.cfg.Machine.Stream(s.id)
	if !ok || s.Closed {
		return
	}
	ack := &rpc.PublishAck{Through: stream.Last}
	for _, r := range in.cfg.Machine.Refusals(stream.ID) {
		if r.Number >= from {
			ack.Exceptions = append(ack.Exceptions, rpc.PublishException{StreamSeq: r.Number, Refusal: r.Refusal})
		}
	}
	s.SendPublishAck(ack)
}

// collectIdleStreams deletes the streams that have had neither a publish nor a session for Config.StreamIdleTimeout, and the
// streams of routers that have restarted.
func (in *Ingest) collectIdleStreams(b *batch.Batch) {
	now := in.cfg.Raft.Now()
	timeout := in.cfg.StreamIdleTimeout
	inUse := make(map[uint64]bool, len(in.open))
	incarnations := make(map[string]uint64, len(in.open))
	for s := range in.open {
		inUse[s.id] = true
		incarnations[s.Router] = s.Incarnation
	}
	for _, stream := range in.cfg.Machine.Streams() {
		if inUse[stream.ID] {
			continue
		}
		// The timeout runs from the end of the stream's last session, which the state machine does not record. So if the stream
		// has had no session in this epoch, assume that the last session ended when the epoch started. The time since then is
		// measured with the local clock, because the Raft group's clock can jump.
		since, ok := in.disconnected[stream.ID]
		if !ok {
			since = in.cfg.Epoch.Started()
		}
		hasTimedOut := now-stream.LastActive >= timeout.Milliseconds() && time.Since(since) >= timeout
		// A restarted router (a later incarnation) cannot resume its old stream, so delete that stream without waiting. The
		// timeout starts again with each new leader, so frequent leader changes could otherwise keep the stream's uploads on disk
		// indefinitely.
		hasRestarted := incarnations[stream.Router] > stream.Incarnation
		if hasTimedOut || hasRestarted {
			b.Cmd.DeleteStream = append(b.Cmd.DeleteStream, stream.ID)
			delete(in.disconnected, stream.ID)
			in.cfg.Log.Debug("deleting idle publish stream", "stream", stream.ID, "router", stream.Router, "restarted", hasRestarted)
		}
	}
}

// CollectCleanup makes the batch delete the uploads and deduplication pages that are no longer needed.
func (in *Ingest) CollectCleanup(b *batch.Batch) {
	in.collectAborts(b)
	in.collectIdleSources(b)
	limit := in.cfg.DedupBytes
	// Pages normally expire on a timer, but a deduplication index that exceeds its bound must shrink immediately.
	if _, used := in.cfg.Machine.Dedup.Usage(); used > 0 && (in.pagesDue || in.cfg.Machine.Dedup.Exceeds(limit)) {
		in.pagesDue = false
		pages, evicted := in.cfg.Machine.Dedup.ObsoletePages(in.cfg.Raft.Now(), limit)
		b.Cmd.DeleteDedupPage = append(b.Cmd.DeleteDedupPage, pages...)
		for user, keys := range evicted {
			in.cfg.Metrics.DedupEvicted.WithLabelValues(user).Add(float64(keys))
		}
	}
}

// Applied acknowledges the batch's publishes and parts.
func (in *Ingest) Applied(b *batch.Batch, res *shard.Result) {
	if len(in.proposedPublishes)+len(in.proposedUploads) > 0 {
		in.lastStored = in.cfg.Epoch.Now()
	}
	if len(in.proposedPublishes) > 0 {
		in.publishesApplied(b, res)
		in.cooldowns.Applied(in.cfg.Epoch.Now())
	}
	in.wide.Release()
	in.partsApplied()
	in.proposedPublishes = queue.Emptied(in.proposedPublishes)
	in.proposedFeeds = queue.Emptied(in.proposedFeeds)
	in.work = 0
	in.keys = 0
	in.sources = batchSources{}
	clear(in.endedUploads)
}

// QueuedBytes returns the size of the publishes and parts that wait for a batch. It sums over the open sessions instead of
// keeping a running total, in which the bytes of a closed session could be left behind.
func (in *Ingest) QueuedBytes() (size int64) {
	for s := range in.open {
		size += s.queuedBytes.Load()
	}
	return size
}

// ReportMemory updates Config.Memory, the node's total of queued publishes, with this leader's current QueuedBytes.
func (in *Ingest) ReportMemory() { in.setMemory(in.QueuedBytes()) }

func (in *Ingest) setMemory(size int64) {
	if m := in.cfg.Memory; m != nil && size != in.reported {
		m.Add(size - in.reported)
		in.reported = size
	}
}

// End removes this leader's queued bytes from Config.Memory, and releases the leader's work.WideSlots. Call End at the end of the
// epoch.
func (in *Ingest) End() {
	in.setMemory(0)
	in.wide.Release()
}
