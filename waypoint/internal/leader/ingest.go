package leader

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// ingest receives publishes and decides which of them are stored.
//
// Each router numbers its publishes to a shard consecutively; that sequence is its publish stream. The state machine
// records each stream's last number and its unacknowledged refusals in the command that stores the messages, and a
// session starts with a Welcome that reports both. The router then resends the remainder in order, so a leader change
// neither loses, duplicates nor reorders a publish (G3, G4).
//
// This file has the streams, ingest_publish.go the admission of publishes, ingest_upload.go large messages, and
// ingest_transaction.go the parts of transactions.
type ingest struct {
	cfg          *ingestConfig
	dispatch     ingestDispatch
	alarms       *alarms
	backpressure *backpressure
	limiter      *limiter
	transactions *transactions
	settlements  messageLocks

	churn         churnPacer
	rests         rests
	wide          wideSlots
	uploadLimiter *uploadLimiter

	// Work for the next batch.
	opening     []streamOpen
	acking      []*publishStream     // have acknowledged refusals
	senders     ring[*publishStream] // have queued publishes
	uploads     ring[*upload]        // have queued parts
	liveUploads []liveUploads
	aborts      []shard.UploadID
	streamsDue  bool // look for idle streams
	pagesDue    bool // look for obsolete deduplication pages

	open         map[*publishStream]struct{} // those whose session is open
	disconnected map[uint64]time.Time        // by stream, when its last session of this epoch ended
	selectors    map[uint64]*topicSelector   // by topic
	reported     int64                       // this leader's share of Config.Memory

	nextStreamScan, nextPageScan time.Time
	lastStored                   time.Time // when a batch with publishes or parts was last applied

	proposedOpens     []*publishStream // parallel to the command's OpenStream
	proposedPublishes []publish        // in the order of the command's Publish, where a part is followed by its own publishes
	proposedTopics    []*batchTopic
	proposedUploads   []*upload
	endedUploads      map[shard.UploadID]struct{} // the batch aborts or publishes them
	work              time.Duration               // of the batch; see ingest_work.go
	keys              int                         // deduplication keys that the batch may write
	diskShare         *DiskShare                  // for the batch; usually nil
	decidedFirst      bool                        // the batch takes prepared parts before the sessions' publishes
}

// publishStream is the ingest state of a session.
type publishStream struct {
	*peerSession
	deliveries partOutcomes

	id           uint64              // 0 until the session is welcomed
	next         uint64              // the number that the next new publish must have
	queue        [][]rpc.PublishItem // the items of each received PublishBatch; none is empty
	sending      bool                // in ingest.senders
	uploads      map[uint64]*upload  // by number; those with queued parts
	ackedThrough uint64              // refusals that the router has acknowledged since the last batch
	fragments    []byte              // the start of the next item's payload
	part         *batchPart          // the decoded first item of queue, while it waits for its links
	turns        turns

	queuedBytes atomic.Int64 // of publishes and parts that were received and are not yet in a batch
}

// newPublishStream returns the state for a new session, whose links have the given deliveries. It is safe to call off the loop.
func newPublishStream(s *peerSession, deliveries partOutcomes) *publishStream {
	return &publishStream{peerSession: s, deliveries: deliveries, uploads: map[uint64]*upload{}}
}

// addFragment retains the start of the next item's payload, which is a large part of a transaction.
func (p *publishStream) addFragment(data []byte) { p.fragments = append(p.fragments, data...) }

// pop removes the first publish from the queue.
func (p *publishStream) pop() {
	items := p.queue[0]
	p.queue[0] = items[1:]
	if len(items) == 1 {
		p.queue[0] = nil // so that the queue's array does not keep the payloads
		p.queue = p.queue[1:]
	}
}

// lastQueued returns the number of the last publish in the queue, which must not be empty.
func (p *publishStream) lastQueued() uint64 {
	items := p.queue[len(p.queue)-1]
	return items[len(items)-1].StreamSeq
}

// charge adds the publishes and parts among messages to queuedBytes and returns the new total. It is safe to call off
// the loop.
func (p *publishStream) charge(messages []rpc.Message) int64 {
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
	return int64(len(p.Payload) + len(p.Address) + len(p.User) + 64)
}
func partBytes(p *rpc.UploadPart) int64 {
	return int64(len(p.Payload) + len(p.Address) + len(p.User) + 64)
}

// streamOpen is a session that waits for its Welcome.
type streamOpen struct {
	stream *publishStream
	id     uint64 // the stream that it wants to continue; 0 if it has none
}

// newIngest returns an ingest without streams. t must have the same cfg.
func newIngest(cfg *ingestConfig, d ingestDispatch, a *alarms, p *backpressure, dl *diskLimits, l *limiter, t *transactions) *ingest {
	in := &ingest{
		cfg: cfg, dispatch: d, alarms: a, backpressure: p, limiter: l, transactions: t, settlements: t.settlements,
		churn:         churnPacer{limits: dl, volume: cfg.Volume},
		uploadLimiter: newUploadLimiter(cfg.Machine, cfg.ShardCount, cfg.UploadSpace),
		open:          map[*publishStream]struct{}{},
		disconnected:  map[uint64]time.Time{},
		selectors:     map[uint64]*topicSelector{},
		endedUploads:  map[shard.UploadID]struct{}{},
	}
	if cfg.Memory != nil {
		in.wide = newWideSlots(&cfg.Memory.Wide)
	}
	return in
}

// openStream queues a new session. The Welcome waits until no command is in flight, because that command may contain
// publishes from the router's previous session.
func (in *ingest) openStream(s *publishStream, id uint64) {
	in.open[s] = struct{}{}
	in.opening = append(in.opening, streamOpen{s, id})
}

func (in *ingest) sessionClosed(stream *publishStream) {
	delete(in.open, stream)
	for _, u := range stream.uploads {
		// The upload stays in in.uploads, where collectParts skips it. Its stored parts remain for the next session.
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

// queuePublishes takes ownership of items. Their numbers are checked when they are added to a batch.
func (in *ingest) queuePublishes(stream *publishStream, items []rpc.PublishItem) {
	if len(items) == 0 {
		return
	}
	if stream.fragments != nil {
		// The router has sent the start of a large transaction part ahead. The first item has the remainder.
		if !items[0].Transaction {
			stream.reset("fragments without a transaction")
			return
		}
		items[0].Payload = append(stream.fragments, items[0].Payload...)
		stream.fragments = nil
	}
	stream.queue = append(stream.queue, items)
	if !stream.sending {
		stream.sending = true
		in.senders.push(stream)
	}
}

// ackRefusals records that a router has received its refusals up to a number, so that the shard can forget them.
func (in *ingest) ackRefusals(s *publishStream, through uint64) {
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

func (in *ingest) tick() {
	in.churn.tick()
	now := in.cfg.Epoch.Now()
	if due(&in.nextStreamScan, now, min(10*time.Second, in.cfg.StreamIdleTimeout/4)) {
		in.streamsDue = true
	}
	if due(&in.nextPageScan, now, pageScanInterval) {
		in.pagesDue = true
	}
}

// collectStreamOps welcomes the sessions whose stream exists, and adds the streams to create, update or delete to the batch.
func (in *ingest) collectStreamOps(b *batch) {
	for _, o := range in.opening {
		if !o.stream.closed {
			in.collectOpen(b, o.stream, o.id)
		}
	}
	for _, s := range in.acking {
		// The acknowledgement holds even if the session has ended since.
		b.cmd.AckRefusals = append(b.cmd.AckRefusals, &shard.AckRefusals{Stream: s.id, Through: s.ackedThrough})
		s.ackedThrough = 0
	}
	in.opening = emptied(in.opening)
	in.acking = emptied(in.acking)
	if in.streamsDue {
		in.streamsDue = false
		in.collectIdleStreams(b)
	}
}

// collectOpen welcomes a session, or has the batch create its stream first. id is the stream that it wants to continue.
func (in *ingest) collectOpen(b *batch, s *publishStream, id uint64) {
	if id != 0 {
		stream, ok := in.cfg.Machine.Stream(id)
		if !ok || stream.Router != s.router || stream.Incarnation != s.incarnation {
			// The stream was deleted, or is not this router's. Without its last number, the leader cannot tell which
			// resent publishes are stored already.
			s.sendNow(&pb.StreamExpired{})
			s.reset("the publish stream has expired")
			return
		}
		in.welcome(s, stream)
	} else if stream, ok := in.cfg.Machine.FindStream(s.router, s.incarnation); ok {
		// An earlier session has created the stream, but the router did not receive that Welcome.
		in.welcome(s, stream)
	} else {
		b.cmd.OpenStream = append(b.cmd.OpenStream, &shard.OpenStream{Router: s.router, Incarnation: s.incarnation})
		in.proposedOpens = append(in.proposedOpens, s)
	}
}

// streamsOpened welcomes the sessions whose stream the batch has created.
func (in *ingest) streamsOpened(res *shard.Result) {
	for i, s := range in.proposedOpens {
		if !s.closed {
			in.welcome(s, res.Streams[i])
		}
	}
	in.proposedOpens = emptied(in.proposedOpens)
}

func (in *ingest) welcome(s *publishStream, stream shard.PublishStream) {
	w := &pb.Welcome{Term: in.cfg.Epoch.Term(), Stream: stream.ID, LastSeq: stream.Last, Recovery: in.cfg.Machine.Recovery()}
	for _, r := range in.cfg.Machine.Refusals(stream.ID) {
		w.Refused = append(w.Refused, &pb.RefusedPublish{StreamSeq: r.Number, Refusal: r.Refusal})
	}
	s.id = stream.ID
	s.next = stream.Last + 1
	delete(in.disconnected, stream.ID)
	w.Pressure = in.backpressure.current().Proto()
	s.sendWelcome(w)
	in.backpressure.sendRefusing(s.send)
}

// ackRepeated acknowledges from the state machine the publishes, from a number on, that the router has sent again.
func (in *ingest) ackRepeated(s *publishStream, from uint64) {
	stream, ok := in.cfg.Machine.Stream(s.id)
	if !ok || s.closed {
		return
	}
	ack := &rpc.PublishAck{Through: stream.Last}
	for _, r := range in.cfg.Machine.Refusals(stream.ID) {
		if r.Number >= from {
			ack.Exceptions = append(ack.Exceptions, rpc.PublishException{StreamSeq: r.Number, Refusal: r.Refusal})
		}
	}
	s.sendPublishAck(ack)
}

// collectIdleStreams deletes the streams that have had neither a publish nor a session for Config.StreamIdleTimeout.
func (in *ingest) collectIdleStreams(b *batch) {
	now := in.cfg.Raft.Now()
	timeout := in.cfg.StreamIdleTimeout
	inUse := make(map[uint64]bool, len(in.open))
	for s := range in.open {
		inUse[s.id] = true
	}
	for _, stream := range in.cfg.Machine.Streams() {
		if inUse[stream.ID] {
			continue
		}
		// Sessions leave no trace in the state machine, so the time without one counts from the start of the epoch at
		// the earliest. It is measured locally, because the group's clock can jump.
		since, ok := in.disconnected[stream.ID]
		if !ok {
			since = in.cfg.Epoch.Started()
		}
		if now-stream.LastActive >= timeout.Milliseconds() && time.Since(since) >= timeout {
			b.cmd.DeleteStream = append(b.cmd.DeleteStream, stream.ID)
			delete(in.disconnected, stream.ID)
			in.cfg.Log.Info("deleting idle publish stream", "stream", stream.ID, "router", stream.Router)
		}
	}
}

// collectCleanup adds the uploads and deduplication pages that are no longer needed to the batch.
func (in *ingest) collectCleanup(b *batch) {
	in.collectAborts(b)
	limit := in.cfg.DedupBytes
	// Pages expire on a timer, but an index above its bound cannot wait for that.
	if _, used := in.cfg.Machine.Dedup.Usage(); used > 0 && (in.pagesDue || in.cfg.Machine.Dedup.Exceeds(limit)) {
		in.pagesDue = false
		pages, evicted := in.cfg.Machine.Dedup.ObsoletePages(in.cfg.Raft.Now(), limit)
		b.cmd.DeleteDedupPage = append(b.cmd.DeleteDedupPage, pages...)
		for user, keys := range evicted {
			in.cfg.Metrics.dedupEvicted.WithLabelValues(user).Add(float64(keys))
		}
	}
}

// applied acknowledges the batch's publishes and parts.
func (in *ingest) applied(b *batch, res *shard.Result) {
	if len(in.proposedPublishes)+len(in.proposedUploads) > 0 {
		in.lastStored = in.cfg.Epoch.Now()
	}
	if len(in.proposedPublishes) > 0 {
		in.publishesApplied(b, res)
		in.rests.applied(in.cfg.Epoch.Now())
	}
	in.wide.release()
	in.partsApplied()
	in.proposedPublishes = emptied(in.proposedPublishes)
	in.proposedTopics = emptied(in.proposedTopics)
	in.work = 0
	in.keys = 0
	clear(in.endedUploads)
}

// queuedBytes sums over the open sessions, so that what a closed session had queued cannot leak into the total.
func (in *ingest) queuedBytes() (size int64) {
	for s := range in.open {
		size += s.queuedBytes.Load()
	}
	return size
}

// reportMemory brings this leader's share of Config.Memory up to date.
func (in *ingest) reportMemory() { in.setMemory(in.queuedBytes()) }

func (in *ingest) setMemory(size int64) {
	if m := in.cfg.Memory; m != nil && size != in.reported {
		m.add(size - in.reported)
		in.reported = size
	}
}

// end releases what this leader holds of Config.Memory, at the end of the epoch.
func (in *ingest) end() {
	in.setMemory(0)
	in.wide.release()
}
