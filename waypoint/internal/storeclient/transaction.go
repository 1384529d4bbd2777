package storeclient

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A transaction has one part for each shard that it involves. The part holds the transaction's publishes and outcomes for that
// shard. The client sends a part on the shard's publish stream, the ordered sequence of all of this router's publishes to that
// shard. Like any publish, the part therefore follows the router's earlier publishes, survives leader changes, and takes effect
// at most once. The tail of a large message (all but its start) is uploaded first, and the part refers to the upload.
//
// A single part commits by itself. Several parts need a two-phase commit, in which one shard, the decider, records whether the
// transaction commits (see ../leader/DESIGN.md). For example, with 10 KiB for shard 1 and 2 KiB each for shards 2 and 3:
//  1. The client has shards 2 and 3 prepare their parts.
//  2. The client sends the largest part to its shard, 1, which is the decider. The commit of that part is the decision.
//  3. The client tells shards 2 and 3 to commit or abort.
//
// If the client abandons the transaction at any step, the shards finish it by themselves.

const (
	// maxRejectionBytes bounds the total size of the errors in a transaction's rejected outcomes. Each error is shortened to an
	// equal share.
	maxRejectionBytes = 256 << 10
	// minRejectionShare is the fewest bytes that an error is shortened to, which is enough for the error condition and a line of
	// text. With very many rejections, errors of this size would together exceed maxRejectionBytes. Once that total is reached,
	// after about 1,400 long errors, the remaining rejections are sent without their errors.
	minRejectionShare = 256
)

// transactionCounters numbers a client's transactions, and counts the transactions in progress, so that Client.Drain can wait for
// them.
type transactionCounters struct {
	last   atomic.Uint64
	active atomic.Int64
}

// transaction is one call of Commit.
type transaction struct {
	client   *Client
	outcomes []store.TransactionOutcome
	large    []largePublish
	parts    map[*shard]*transactionPart
	done     func(store.Result)
}

// transactionPart is one shard's share of a transaction.
type transactionPart struct {
	shard     *shard
	user      string
	client    selector.ClientHash
	publishes []rpc.PublishItem
	bytes     int // size of the publishes' payloads, without the tails
	outcomes  []*pb.TransactionOutcome

	uploads      []*upload // the uploads of the publishes' tails
	uploadStream uint64    // the ID of the publish stream in which the uploads were numbered; 0 without uploads
}

// largePublish is a transaction's publish with a tail.
type largePublish struct {
	store.Publish
	part   *transactionPart
	index  int // index in part.publishes
	upload *upload
}

// partReceipt receives the result of a part, or of one of its uploads.
type partReceipt func(store.Result)

func (f partReceipt) Done(r store.Result) { f(r) }

// Commit implements store.Store.
func (c *Client) Commit(tx store.Transaction, done func(store.Result)) {
	t := &transaction{client: c, outcomes: tx.Outcomes, parts: map[*shard]*transactionPart{}, done: done}
	c.transactions.active.Add(1)
	err := cmp.Or(t.addPublishes(tx.Publishes), t.addOutcomes(), t.checkShards())
	// The cases that do not return reject the transaction below, before anything is sent.
	switch {
	case err != nil:
	case len(t.large) == 0:
		t.sendParts()
		return
	case c.spawn(t.uploadAndSendParts):
		// Uploading blocks, so it needs a goroutine.
		return
	default:
		err = errNoQuorum // the client is closed
	}
	for _, p := range tx.Publishes {
		if p.Tail != nil {
			p.Tail.Close()
		}
	}
	t.complete(store.Result{Kind: store.Rejected, Err: err})
}

// uploadAndSendParts is sendParts for a transaction with large messages. It blocks.
func (t *transaction) uploadAndSendParts() {
	if err := t.uploadTails(); err != nil {
		t.complete(store.Result{Kind: store.Rejected, Err: err})
		return
	}
	t.sendParts()
}

// uploadTails uploads the tails of the large messages, and stores the upload IDs in the parts. No part has been sent yet, so
// after an error nothing takes effect.
func (t *transaction) uploadTails() *amqp.Error {
	results := make(chan store.Result, len(t.large))
	for i := range t.large {
		p := &t.large[i]
		p.upload = p.part.shard.uploadForTransaction(&p.Publish, func(r store.Result) { results <- r })
		p.part.uploads = append(p.part.uploads, p.upload)
	}
	for range t.large {
		select {
		case r := <-results:
			// For an upload, Committed means only that the shard has stored the whole tail.
			if r.Kind != store.Committed {
				return r.Err
			}
		case <-t.client.ctx.Done():
			return errNoQuorum
		}
	}
	for _, p := range t.large {
		u := p.upload // the upload has ended, so it can be read without the lock
		if p.part.uploadStream != 0 && p.part.uploadStream != u.stream {
			// The publish stream expired between two uploads, and the shard discarded the earlier upload with the stream.
			return errNoQuorum
		}
		p.part.uploadStream = u.stream
		item := &p.part.publishes[p.index]
		item.Upload = u.upload
		item.TailSize = u.tailSize
	}
	return nil
}

// sendParts commits the parts, and completes the transaction.
func (t *transaction) sendParts() {
	c := t.client
	// Sort the largest part first, to make its shard the decider. That saves the most I/O: the decider writes its payloads once,
	// whereas every other shard writes them twice, to prepare and to commit.
	parts := slices.SortedFunc(maps.Values(t.parts), func(a, b *transactionPart) int {
		return cmp.Or(cmp.Compare(b.bytes, a.bytes), cmp.Compare(a.shard.id, b.shard.id))
	})
	switch {
	case len(parts) == 0:
		t.complete(store.Result{Kind: store.Committed})
	case len(parts) == 1:
		// A shard commits its part atomically, so a single part needs neither a transaction ID nor a second phase.
		parts[0].send(nil, nil, t.complete)
	case !c.spawn(func() { t.complete(t.commitAcrossShards(parts[0], parts[1:])) }):
		t.complete(store.Result{Kind: store.Rejected, Err: errNoQuorum})
	}
}

func (t *transaction) part(s *shard, user string, client selector.ClientHash) *transactionPart {
	if t.parts[s] == nil {
		t.parts[s] = &transactionPart{shard: s, user: user, client: client}
	}
	return t.parts[s]
}

func (t *transaction) addPublishes(publishes []store.Publish) *amqp.Error {
	for _, p := range publishes {
		s, noLease := t.client.route(&p)
		if len(p.Payload) > rpc.MaxInlineBytes {
			return localRefusal(s.id, model.ReasonSize, 0)
		}
		e := newEntry(&p, noLease)
		part := t.part(s, p.User, p.Client)
		if p.Tail != nil {
			t.large = append(t.large, largePublish{Publish: p, part: part, index: len(part.publishes)})
		}
		part.publishes = append(part.publishes, e.item())
		part.bytes += len(p.Payload)
	}
	return nil
}

func (t *transaction) addOutcomes() *amqp.Error {
	rejections := 0
	for _, o := range t.outcomes {
		if rejected, ok := o.State.(amqp.Rejected); ok && rejected.Error != nil {
			rejections++
		}
	}
	share := min(max(maxRejectionBytes/max(rejections, 1), minRejectionShare), rpc.MaxOutcomeBytes)
	rejectionBytes := 0
	for _, o := range t.outcomes {
		var x *pb.TransactionOutcome
		sub, ok := o.Subscription.(*subscription) // A link that only browses has another type, and has no deliveries to settle.
		if ok {
			x = sub.transactionOutcome(o.Handle)
		}
		if x == nil {
			// The delivery is no longer an unsettled delivery of its link, so the transaction cannot settle it and must fail as a
			// whole.
			lost := &pb.Refusal{Condition: string(amqp.ErrCondTransactionRollback), Reason: uint32(model.ReasonDeliveryLost)}
			return refusalError(o.Handle.Shard, lost)
		}
		// transactionOutcome has returned an acceptance. If the consumer rejected the delivery, turn x into a rejection.
		if rejected, ok := o.State.(amqp.Rejected); ok {
			x.Rejected = true
			if rejected.Error != nil && rejectionBytes < maxRejectionBytes {
				x.Encoded = encodeOutcome(rejected, share)
				rejectionBytes += len(x.Encoded)
			}
		}
		part := t.parts[sub.shard]
		if part == nil {
			part = t.part(sub.shard, sub.req.Owner, selector.HashClient(sub.req.Owner, sub.req.ContainerID))
		}
		part.outcomes = append(part.outcomes, x)
	}
	for _, part := range t.parts {
		// A part's outcomes must be sorted. Sorting also makes two outcomes for one message adjacent, so that CompactFunc detects
		// them.
		slices.SortFunc(part.outcomes, rpc.CompareOutcomes)
		n := len(part.outcomes)
		if len(slices.CompactFunc(part.outcomes, func(a, b *pb.TransactionOutcome) bool { return rpc.CompareOutcomes(a, b) == 0 })) < n {
			return amqp.Errorf(amqp.ErrCondNotAllowed, "the transaction has two outcomes for the same message")
		}
	}
	return nil
}

// transactionOutcome returns an outcome that accepts a delivery, or nil if h is no longer an unsettled delivery of the link.
func (s *subscription) transactionOutcome(h store.Handle) *pb.TransactionOutcome {
	s.mu.Lock()
	defer s.mu.Unlock()
	d := s.deliveries.unsettled(h)
	if d == nil {
		return nil
	}
	return &pb.TransactionOutcome{Sub: s.link.sub, Gen: s.link.gen, Seq: d.seq, Attempts: d.attempts}
}

// complete reports the result. After a commit, complete also passes each outcome to its link, which still holds the delivery as
// unsettled. The link sends the outcome to the shard as usual. The shard has already applied the outcome, and so only
// acknowledges it, which lets the link forget the delivery.
func (t *transaction) complete(r store.Result) {
	if r.Kind == store.Committed {
		for _, o := range t.outcomes {
			o.Subscription.Outcome(o.Handle, o.State)
		}
	}
	for s, part := range t.parts {
		if len(part.uploads) > 0 {
			s.endTransactionUploads(part.uploads)
		}
	}
	t.done(r)
	t.client.transactions.active.Add(-1)
}

// commitAcrossShards runs the two-phase commit. It blocks.
func (t *transaction) commitAcrossShards(decider *transactionPart, others []*transactionPart) store.Result {
	c := t.client
	// The transaction's ID includes the ID of the decider's stream, so that stream must exist first.
	stream := decider.shard.awaitStream()
	if stream == 0 {
		return store.Result{Kind: store.Rejected, Err: decider.shard.errNoLeader}
	}
	id := &pb.TransactionID{Router: c.cfg.Router, Decider: decider.shard.id, Stream: stream, Number: c.transactions.last.Add(1)}
	var participants []uint32
	results := make(chan store.Result, len(others))
	receipt := func(r store.Result) { results <- r }
	next := func() store.Result {
		select {
		case r := <-results:
			return r
		case <-c.ctx.Done():
			return store.Result{Kind: store.Unknown, Err: unknownError(decider.shard.id)}
		}
	}
	finish := func(commit bool, timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(c.ctx, timeout)
		defer cancel()
		return rpc.FinishTransaction(ctx, c.cfg.Hub.UnlessStopped(), id, participants, commit)
	}

	// Phase one: prepare every part except the decider's. Wait for all results, even after a failure. For these parts, Committed
	// means prepared.
	for _, p := range others {
		participants = append(participants, p.shard.id)
		p.send(id, nil, receipt)
	}
	result := store.Result{Kind: store.Committed}
	for range others {
		switch r := next(); r.Kind {
		case store.Rejected:
			result = r
		case store.Unknown:
			// The part may or may not be prepared. The transaction is certain to fail anyway, because the decider's part will not
			// be sent.
			result = store.Result{Kind: store.Rejected, Err: errNoQuorum}
		}
	}
	if result.Kind == store.Committed {
		// All parts are prepared. The commit of the decider's part is the decision.
		decider.send(id, participants, receipt)
		result = next()
	}

	// Phase two: send the decision to the prepared shards. If the result of the decider's part is unknown, the client does not
	// know the decision and sends nothing. The shards then finish the transaction by themselves.
	switch result.Kind {
	case store.Committed:
		if err := finish(true, publishTimeout); err != nil {
			// Report Unknown although the decision is to commit, because Committed would promise that every part has already
			// taken effect.
			c.log.Warn("a transaction is committed, but a shard has not confirmed its part; the deciding shard will retry", "error", err)
			return store.Result{Kind: store.Unknown, Err: unknownError(decider.shard.id)}
		}
	case store.Rejected:
		if err := finish(false, c.cfg.LeaderTimeout); err != nil {
			c.log.Debug("cannot abort a prepared transaction; it will time out", "error", err)
		}
	}
	return result
}

// send appends the part to its shard's publish stream, and reports the result to receipt. id is nil if the transaction has no
// other part. participants is set only for the decider's part, and lists the shards that have prepared their parts.
func (p *transactionPart) send(id *pb.TransactionID, participants []uint32, receipt partReceipt) {
	payload, err := proto.Marshal(&pb.TransactionPart{
		Id: id, Participants: participants, Publishes: rpc.EncodePublishes(p.publishes), Outcomes: p.outcomes,
		UploadStream: p.uploadStream,
	})
	if err == nil && len(payload) > rpc.MaxTransactionPartBytes {
		err = fmt.Errorf("its %d bytes for shard %d exceed the maximum of %d", len(payload), p.shard.id, rpc.MaxTransactionPartBytes)
	}
	if err != nil {
		refusal := amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "cannot send the transaction: %v", err)
		receipt(store.Result{Kind: store.Rejected, Err: refusal})
		return
	}
	// Set Admitted, so that enqueue accepts the part even if the stream is full.
	p.shard.enqueue(&store.Publish{Payload: payload, Receipt: receipt, User: p.user, Client: p.client, Admitted: true}, false)
}

// awaitStream returns the ID of the publish stream, or 0 if the shard assigns none within Config.LeaderTimeout. The ID
// is missing only until the first session, or after the stream has expired.
func (s *shard) awaitStream() uint64 {
	for deadline := time.Now().Add(s.client.cfg.LeaderTimeout); ; time.Sleep(10 * time.Millisecond) {
		s.mu.Lock()
		id := s.stream.id
		s.mu.Unlock()
		if id != 0 || s.client.ctx.Err() != nil || time.Now().After(deadline) {
			return id
		}
	}
}

// sendFragments handles an item whose payload, an encoded transaction part, is too large for one packet. It sends the start of
// the payload as fragments, and leaves only the remainder in item, which the caller must send next.
func sendFragments(session *rpc.Session, item *rpc.PublishItem) {
	for ; len(item.Payload) > rpc.MaxInlineBytes; item.Payload = item.Payload[rpc.MaxPartBytes:] {
		session.Send(&pb.TransactionFragment{Data: item.Payload[:rpc.MaxPartBytes]})
	}
}
