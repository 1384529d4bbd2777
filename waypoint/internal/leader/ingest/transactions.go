package ingest

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/peer"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// A participant whose part has been prepared for PrepareTimeout asks the decider for the result. That is long enough to
	// outlast a failover of the decider. If the router that sent the part has no session, the participant asks after only
	// OrphanTimeout. OrphanTimeout is also the age at which Transactions.Stall reports a part to operators.
	PrepareTimeout = 10 * time.Second
	OrphanTimeout  = time.Second

	// A shard refuses further multi-shard transactions while its prepared parts exceed MaxPreparedBytes, or while it has more
	// than MaxDecisions decisions (records of commits that the participants have yet to confirm).
	MaxPreparedBytes = 32 << 20
	MaxDecisions     = 16 << 10
	// PreparedOverhead is the memory in bytes that is charged for a prepared part, and again for each of the part's settlements
	// and reservations.
	PreparedOverhead = 256
)

// Transactions finishes the two-phase commit of transactions that involve several shards; ../DESIGN.md describes the protocol.
// One shard, the decider, records whether the transaction has committed. Each other shard, a participant, first prepares its part
// of the transaction. As a participant, the leader holds the locks and reservations of each prepared part until the decision is
// known. As the decider, the leader answers the participants' questions, and makes the participants commit.
//
// For example, a router prepares a part in shard 1, commits the decider's part in shard 2, and crashes. Shard 2 then makes shard
// 1 commit. If the router had crashed before the decision, shard 1 would ask shard 2 after OrphanTimeout (1 s). Shard 2 would
// fence the transaction, so that it can never commit, and shard 1 would abort the part.
//
// Every response waits until a command has been applied, even if the command changes nothing. The command proves that this
// replica still leads. A deposed leader could otherwise wrongly report that a part or a decision does not exist.
type Transactions struct {
	cfg         *Config
	sessions    *peer.Table
	settlements Locks

	prepared      map[shard.TransactionID]*preparedPart
	PreparedBytes account.Tally           // by user, the memory of the prepared parts
	Decisions     account.Tally           // by user, the decisions that participants have yet to confirm
	reserved      map[uint64]shard.Totals // by feed, the messages that the prepared parts will add

	unfinishedDecisions []*pb.ShardDecisionRecord // Decisions whose participants the next Tick must tell to commit.
	// Parts whose transaction has committed and whose publishes have been read from disk. Ingest adds these parts to a batch.
	committing queue.Ring[*preparedPart]
	// ends holds the operations that CollectEnds will add to the next batch.
	ends []transactionEnd

	// proposedEnds holds the operations that CollectEnds has added to the current batch. Applied answers their requests.
	proposedEnds []transactionEnd
	proposedIDs  map[shard.TransactionID]bool // the transactions that the batch prepares or decides
	// What reserve has temporarily added to PreparedBytes for the batch's prepares. Applied subtracts these amounts.
	proposedCharges []charge
}

// replyFunc completes a request with a response or an error. It must be called exactly once.
type replyFunc = func(response proto.Message, err error)

// charge is an amount that a user holds in Transactions.PreparedBytes.
type charge struct {
	user  string
	bytes int64
}

// preparedPart is a prepared part in the state machine, with this leader's progress in finishing the part.
type preparedPart struct {
	shard.PreparedPart
	id        shard.TransactionID
	since     time.Time // when this leader learned of the part
	resolving bool      // a ResolveTransactionRequest is in flight
	// decided means that this leader has learned that the transaction has committed, and has started to commit the part. The part
	// is being read from disk, or is in Transactions.committing or in a batch.
	decided   bool
	publishes []rpc.PublishItem
	waiters   []replyFunc // pending requests to commit the part

	// reservations is what the part currently adds to Transactions.reserved. It differs from the embedded PreparedPart's list
	// only after a rebind; see Rebound.
	reservations []*pb.ShardReservation
}

// transactionEnd is an operation that aborts a part, fences a transaction, or deletes (forgets) a decision. reply answers the
// request that waits for the operation, if any.
type transactionEnd struct {
	op    *shard.EndTransaction
	reply replyFunc
}

// NewTransactions locks the messages of the parts that are prepared already, and resumes the unconfirmed decisions.
func NewTransactions(cfg *Config, sessions *peer.Table, s Locks) *Transactions {
	t := &Transactions{
		cfg: cfg, sessions: sessions, settlements: s,
		prepared: map[shard.TransactionID]*preparedPart{}, reserved: map[uint64]shard.Totals{},
		proposedIDs: map[shard.TransactionID]bool{},
	}
	for _, p := range cfg.Machine.Transactions.AllPrepared() {
		s.Lock(p.Transaction.Settlements)
		t.add(p)
	}
	for _, d := range cfg.Machine.Transactions.Decisions() {
		t.decided(d)
	}
	return t
}

func (p *preparedPart) bytes() int64 { return preparedSize(p.Transaction, int(p.PayloadBytes)) }

// preparedSize returns the memory that is charged for a prepared part.
func preparedSize(x *shard.Transaction, payloadBytes int) int64 {
	size := payloadBytes + proto.Size(x) + PreparedOverhead*(1+len(x.Settlements)+len(x.Reservations))
	for _, r := range x.Reservations {
		size += 4 * len(r.Publishes)
	}
	return int64(size)
}

// add tracks a part that has been prepared. The part's messages must already be locked.
func (t *Transactions) add(stored shard.PreparedPart) {
	p := &preparedPart{PreparedPart: stored, id: shard.TransactionIDFromProto(stored.Transaction.Id), since: time.Now()}
	t.prepared[p.id] = p
	t.PreparedBytes.Add(p.Transaction.User, p.bytes())
	t.setReservations(p, p.Transaction.Reservations)
}

// setReservations updates t.reserved, which counts toward the feeds' limits: it subtracts the current reservations of p, and adds
// the given reservations instead.
func (t *Transactions) setReservations(p *preparedPart, reservations []*pb.ShardReservation) {
	for _, r := range p.reservations {
		t.reserved[r.Feed] = t.reserved[r.Feed].Sub(shard.Totals{Messages: r.Messages, Bytes: r.Bytes})
		if t.Reserved(r.Feed).Messages == 0 {
			delete(t.reserved, r.Feed)
		}
	}
	p.reservations = reservations
	for _, r := range p.reservations {
		t.reserved[r.Feed] = t.reserved[r.Feed].Add(shard.Totals{Messages: r.Messages, Bytes: r.Bytes})
	}
}

// Rebound reloads the reservations after a rebind, which is a change of a subscription's address or selector. A rebind that moves
// the subscription to another feed copies the reservations to that feed.
func (t *Transactions) Rebound() {
	for id, p := range t.prepared {
		// The state machine no longer has the part if one command has both rebound the subscription and aborted the part.
		// Transactions.Applied then releases the part's reservations.
		if stored, ok := t.cfg.Machine.Transactions.Prepared(id); ok {
			t.setReservations(p, stored.Transaction.Reservations)
		}
	}
}

// remove releases a part that has been committed or aborted, and answers the waiting requests.
func (t *Transactions) remove(p *preparedPart, committed bool) {
	delete(t.prepared, p.id)
	t.PreparedBytes.Add(p.Transaction.User, -p.bytes())
	t.setReservations(p, nil)
	t.settlements.Release(p.Transaction.Settlements, committed)
	t.cfg.Metrics.TransactionEnded(committed)
	p.answer(nil)
}

func (p *preparedPart) answer(err error) {
	for _, reply := range p.waiters {
		reply(nil, err)
	}
	p.waiters = nil
}

// Reserved returns the number and size of the messages that the prepared parts will store in a feed if they commit.
func (t *Transactions) Reserved(feed uint64) shard.Totals { return t.reserved[feed] }

// admit returns a refusal if the shard must not prepare x or record its decision, and otherwise nil.
func (t *Transactions) admit(s *Stream, x *shard.Transaction) *pb.Refusal {
	id := shard.TransactionIDFromProto(x.Id)
	decides := x.Step != pb.ShardTransaction_PREPARE
	switch {
	case t.proposedIDs[id] || !t.cfg.Machine.Transactions.MayRecord(s.id, x):
		// The part is a repeat, or the transaction is fenced or belongs to another router or stream. "Forgetting" in ../DESIGN.md
		// lists the ways in which a part can arrive late.
		return shard.LateRefusal()
	case decides && !t.Decisions.Allows(x.User, 1, MaxDecisions):
		return noRoomRefusal()
	}
	t.proposedIDs[id] = true
	return nil
}

// reserve adds a part that the batch is to prepare to PreparedBytes, or returns a refusal if there is no room. x must already
// have its settlements and reservations, which count toward the size. The charge lasts only until the batch is applied, and keeps
// the parts of one batch from exceeding the bound together.
func (t *Transactions) reserve(x *shard.Transaction, payloadBytes int) *pb.Refusal {
	size := preparedSize(x, payloadBytes)
	if !t.PreparedBytes.Allows(x.User, size, MaxPreparedBytes) {
		return noRoomRefusal()
	}
	t.PreparedBytes.Add(x.User, size)
	t.proposedCharges = append(t.proposedCharges, charge{x.User, size})
	return nil
}

func noRoomRefusal() *pb.Refusal {
	return &pb.Refusal{Condition: rpc.OverLimit, Reason: uint32(model.ReasonMemory), RetryAfterMs: rpc.RetryAfterMs}
}

// decided records that this shard has committed a transaction as the decider. The next Tick starts to make the participants
// commit.
func (t *Transactions) decided(d *pb.ShardDecisionRecord) {
	t.unfinishedDecisions = append(t.unfinishedDecisions, d)
	t.Decisions.Add(d.User, 1)
}

// Finish handles a request that tells this participant to commit or abort its part. A request to commit a part that does not
// exist succeeds: a transaction is decided only after all parts are prepared, so the part must have been committed already.
func (t *Transactions) Finish(req *pb.FinishTransactionRequest, reply replyFunc) {
	p := t.prepared[shard.TransactionIDFromProto(req.Id)]
	if p == nil || !req.Commit {
		// Propose an abort even if the part does not exist:
		//   - For a request to abort, the same batch may still prepare the part.
		//   - For a repeated request to commit, the abort changes nothing, but makes the reply wait for a command, which keeps a
		//     deposed leader from answering.
		t.end(pb.ShardEndTransaction_ABORT, req.Id, reply)
		return
	}
	p.waiters = append(p.waiters, reply)
	if p.decided {
		return // an earlier request has started the commit, which answers all waiters
	}
	p.decided = true
	if p.PayloadBytes == 0 {
		// The part has no publishes to read.
		t.committing.Push(p)
		return
	}
	t.cfg.Reader.Do(p.Transaction.User, func(m *shard.Machine) {
		publishes, err := message.ReadPrepared(m, p.PreparedPart)
		t.cfg.Epoch.Post(func() {
			if err != nil {
				t.cfg.Log.Error("cannot read a prepared transaction", "router", p.id.Router, "error", err)
				p.decided = false // so that a repeated request starts another read
				p.answer(&rpc.UnavailableError{Text: "cannot read the prepared transaction: " + err.Error()})
				return
			}
			p.publishes = publishes
			t.committing.Push(p)
		})
	})
}

// nextCommit returns the next prepared part to commit, or nil.
func (t *Transactions) nextCommit() *preparedPart {
	for t.committing.Len() > 0 {
		// Skip a part that has ended while in the queue.
		if p := t.committing.Pop(); t.prepared[p.id] == p {
			return p
		}
	}
	return nil
}

// endTurn moves a user's parts to the back of t.committing. Ingest calls endTurn when one of the user's parts has filled the
// batch, so that other users' parts go first in the next batch.
func (t *Transactions) endTurn(user string) {
	var own []*preparedPart
	for range t.committing.Len() {
		if p := t.committing.Pop(); p.Transaction.User == user {
			own = append(own, p)
		} else {
			t.committing.Push(p)
		}
	}
	for _, p := range own {
		t.committing.Push(p)
	}
}

// Resolve answers a participant that asks this decider whether a transaction has committed. A transaction that has not committed
// yet is fenced, so that the answer is final.
func (t *Transactions) Resolve(req *pb.ResolveTransactionRequest, reply replyFunc) {
	t.end(pb.ShardEndTransaction_FENCE, req.Id, reply)
}

func (t *Transactions) end(action pb.ShardEndTransaction_Action, id *pb.TransactionID, reply replyFunc) {
	t.ends = append(t.ends, transactionEnd{&shard.EndTransaction{Action: action, Id: id}, reply})
}

// CollectEnds adds the waiting transactionEnd operations to the batch. These operations take effect after the batch's publishes.
func (t *Transactions) CollectEnds(b *batch.Batch) {
	for _, e := range t.ends {
		b.Cmd.EndTransaction = append(b.Cmd.EndTransaction, e.op)
	}
	t.proposedEnds, t.ends = t.ends, t.proposedEnds
}

// Applied is called once the batch has been applied. It releases the parts that the batch has aborted, and answers the requests
// that were waiting for the batch's aborts and fences.
func (t *Transactions) Applied() {
	for _, e := range t.proposedEnds {
		switch id := shard.TransactionIDFromProto(e.op.Id); e.op.Action {
		case pb.ShardEndTransaction_ABORT:
			if p := t.prepared[id]; p != nil {
				t.remove(p, false)
			}
			e.reply(nil, nil)
		case pb.ShardEndTransaction_FENCE:
			e.reply(&pb.ResolveTransactionResponse{Committed: t.cfg.Machine.Transactions.Committed(id)}, nil)
		}
	}
	t.proposedEnds = queue.Emptied(t.proposedEnds)
	clear(t.proposedIDs)
	for _, c := range t.proposedCharges {
		// Undo the temporary charge of reserve. If the part was prepared, Transactions.add has made a lasting charge.
		t.PreparedBytes.Add(c.user, -c.bytes)
	}
	t.proposedCharges = queue.Emptied(t.proposedCharges)
}

// Tick does the periodic work of both roles. As a decider, the leader tells the participants of each unfinished decision to
// commit. As a participant, the leader asks the decider about each part that has been prepared for too long. Neither is urgent,
// because a router normally finishes its own transactions.
func (t *Transactions) Tick() {
	if t.cfg.Shards == nil {
		return
	}
	unfinishedDecisions := t.unfinishedDecisions
	t.unfinishedDecisions = nil
	for _, d := range unfinishedDecisions {
		t.cfg.Epoch.Go(func() { t.finishDecision(d) })
	}
	for _, p := range t.prepared {
		held := time.Since(p.since)
		if p.resolving || p.decided {
			continue
		}
		// Asking the decider aborts a transaction that is not decided yet. A router that is still connected may be about to
		// commit, and therefore gets the longer timeout.
		isOverdue := held >= PrepareTimeout || (held >= OrphanTimeout && !t.routerIsConnected(p))
		if isOverdue {
			p.resolving = true
			t.cfg.Epoch.Go(func() { t.askDecider(p) })
		}
	}
}

// routerIsConnected reports whether the router that prepared p has a session and has not restarted since, so that the router may
// still finish p.
func (t *Transactions) routerIsConnected(p *preparedPart) bool {
	s := t.sessions.Find(p.id.Router)
	return s != nil && s.Incarnation == p.Incarnation
}

// finishDecision makes the participants of a decision commit, and then schedules the deletion of the decision. It runs off the
// loop.
func (t *Transactions) finishDecision(d *pb.ShardDecisionRecord) {
	err := rpc.FinishTransaction(t.cfg.Epoch.Context(), t.cfg.Shards, d.Id, d.Participants, true)
	t.cfg.Epoch.Post(func() {
		if err != nil {
			t.cfg.Log.Debug("cannot finish a transaction in another shard", "router", d.Id.Router, "error", err)
			t.unfinishedDecisions = append(t.unfinishedDecisions, d) // the next tick tries again
			return
		}
		// Every participant has confirmed the commit, so the decision is no longer needed.
		t.Decisions.Add(d.User, -1)
		t.end(pb.ShardEndTransaction_FORGET, d.Id, func(proto.Message, error) {})
	})
}

// askDecider requests the decision from a part's decider, and then commits or aborts the part. It runs off the loop.
func (t *Transactions) askDecider(p *preparedPart) {
	req := &pb.ResolveTransactionRequest{Id: p.Transaction.Id}
	resp, err := rpc.Call[*pb.ResolveTransactionResponse](t.cfg.Epoch.Context(), t.cfg.Shards, p.id.Decider, req)
	t.cfg.Epoch.Post(func() {
		if err != nil {
			t.cfg.Log.Debug("cannot ask for the decision of a transaction", "router", p.id.Router, "decider", p.id.Decider, "error", err)
			p.resolving = false
			return
		}
		t.cfg.Log.Info("finishing a transaction that its router has not finished", "router", p.id.Router, "committed", resp.Committed)
		t.Finish(&pb.FinishTransactionRequest{Id: req.Id, Commit: resp.Committed}, func(proto.Message, error) { p.resolving = false })
	})
}

// FailAll fails all requests when this period of leadership (the epoch) ends. The requests are idempotent, so the senders retry.
func (t *Transactions) FailAll(unknown error) {
	for _, e := range append(t.proposedEnds, t.ends...) {
		e.reply(nil, unknown)
	}
	for _, p := range t.prepared {
		p.answer(unknown)
	}
}

// Stall tells operators which of a subscription's messages are held up by a transaction. It counts the messages that are locked
// by parts prepared at least OrphanTimeout ago, and returns false if there are none.
func (t *Transactions) Stall(sub uint64) (*pb.Stall, bool) {
	if !t.settlements.HasLocks(sub) {
		return nil, false
	}
	s := &pb.Stall{Reason: rpc.StallTransaction}
	for _, p := range t.prepared {
		for _, x := range p.Transaction.Settlements {
			if x.Sub != sub || clustertime.Age(t.cfg.Raft, p.Time) < OrphanTimeout.Milliseconds() {
				continue
			}
			s.Count++
			if s.Seq == 0 || x.Seq < s.Seq {
				// The stall names the oldest locked message.
				s.Seq = x.Seq
				s.Since = t.cfg.Raft.Timeline().Wall(p.Time)
				s.Detail = fmt.Sprint(p.id.Decider)
			}
		}
	}
	return s, s.Count > 0
}

// isWide reports whether committing a prepared part is expensive, which means that the estimated work reaches work.LongCommand.
// The estimate covers only the feeds that the part matched when it was prepared.
func (p *preparedPart) isWide() bool {
	records := len(p.Transaction.Settlements)
	for _, r := range p.Transaction.Reservations {
		records += int(r.Messages)
	}
	return work.Times(records, work.Record) >= work.LongCommand
}
