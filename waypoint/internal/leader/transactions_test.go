package leader

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/ingest"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// fakeShards stands for the other shards. They are unreachable until a test sets up.
type fakeShards struct {
	mu        sync.Mutex
	up        bool
	committed bool // the answer to a ResolveTransactionRequest
	finished  []uint32
}

func (f *fakeShards) CallLeader(_ context.Context, group uint32, req proto.Message) (proto.Message, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.up {
		return nil, rpc.ErrNoLeader
	}
	if finish, ok := req.(*pb.FinishTransactionRequest); ok && finish.Commit {
		f.finished = append(f.finished, group)
		return nil, nil
	}
	return &pb.ResolveTransactionResponse{Committed: f.committed}, nil
}

func (f *fakeShards) start(committed bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.up, f.committed = true, committed
}

// withTransactions runs test with subscription 1 on "in" and 2 on "out". Router a holds the first two of in's three
// messages.
func withTransactions(t *testing.T, in, out model.Limits, test func(t *testing.T, x *txnTest)) {
	x := &txnTest{shards: new(fakeShards), mover: new(fakeMover)}
	configure := func(c *Config) {
		c.Shards, c.ShardCount, c.Mover = x.shards, 3, x.mover
		c.FeatureLevel = func() uint32 { return pb.FeatureLevel }
	}
	withShard(t, configure, func(t *testing.T, ts *testShard) {
		x.testShard = ts
		ts.subscribe("in", in)
		ts.subscribe("out", out)
		x.a = ts.connect("a", 1)
		x.a.publishValues("in", "m1", "m2", "m3")
		x.a.attach(attachment{sub: 1, gen: 1, credit: 2})
		x.a.send(&pb.ReattachDone{})
		if x.held = x.a.deliveries(); len(x.held) != 2 {
			t.Fatalf("got %d deliveries, want 2", len(x.held))
		}
		test(t, x)
	})
}

type txnTest struct {
	*testShard
	shards *fakeShards
	mover  *fakeMover
	a      *fakeClient
	held   []rpc.Deliver
}

// part returns a part that accepts deliveries of link 1.1 and publishes to "out".
func part(accept []rpc.Deliver, bodies ...string) *pb.TransactionPart {
	p := new(pb.TransactionPart)
	for _, d := range accept {
		p.Outcomes = append(p.Outcomes, &pb.TransactionOutcome{Sub: d.Sub, Gen: d.Gen, Seq: d.Seq, Attempts: d.Attempts})
	}
	var items []rpc.PublishItem
	for _, body := range bodies {
		items = append(items, rpc.PublishItem{Address: "out", Payload: []byte(body)})
	}
	p.Publishes = rpc.EncodePublishes(items)
	return p
}

func (a *fakeClient) partBatch(p *pb.TransactionPart) *rpc.PublishBatch {
	payload, err := proto.Marshal(p)
	if err != nil {
		a.ts.t.Fatal(err)
	}
	a.n++
	return &rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: a.n, Transaction: true, Payload: payload}}}
}

// commit sends a part, and checks that it is accepted, or refused for the given reason.
func (a *fakeClient) commit(p *pb.TransactionPart, reason model.Reason) {
	a.ts.t.Helper()
	a.receive()
	a.send(a.partBatch(p))
	got := a.receive()
	if !strings.Contains(got, "ack through") || strings.Contains(got, "refused") != (reason != 0) ||
		(reason != 0 && !strings.Contains(got, "("+reason.String())) {
		a.ts.t.Fatalf("got %q, want refusal %d", got, reason)
	}
}

// prepare sends p as a part that shard 2 decides.
func (x *txnTest) prepare(p *pb.TransactionPart, reason model.Reason) *pb.TransactionID {
	x.t.Helper()
	p.Id = &pb.TransactionID{Router: "a", Decider: 2, Stream: 7, Number: x.a.n}
	x.a.commit(p, reason)
	return p.Id
}

func (x *txnTest) finish(id *pb.TransactionID, commit bool) {
	x.t.Helper()
	x.request(&pb.FinishTransactionRequest{Id: id, Commit: commit}, nil)
	x.wait()
}

// backlogs holds the numbers of messages in the two subscriptions of a txnTest.
type backlogs struct{ in, out int }

func (x *txnTest) wantBacklogs(want backlogs) {
	x.t.Helper()
	if gotIn, gotOut := x.pending(1), x.pending(2); len(gotIn) != want.in || len(gotOut) != want.out {
		x.t.Fatalf("the backlogs are %v and %v, want %d and %d messages", gotIn, gotOut, want.in, want.out)
	}
}

func seqsOfDeliveries(list []rpc.Deliver) (seqs []uint64) {
	for _, d := range list {
		seqs = append(seqs, d.Seq)
	}
	return seqs
}

func TestTransactionInOneShardIsOneEntry(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{MaxMessages: 2}, func(t *testing.T, x *txnTest) {
		before := x.raft.count()
		x.a.commit(part(x.held, "o1", "o2", "o3"), 0)
		x.wantBacklogs(backlogs{in: 1, out: 2}) // drop-oldest has made room
		if n := x.raft.count() - before; n != 1 {
			t.Errorf("the transaction took %d entries", n)
		}

		x.a.n-- // the same part again, as after a lost acknowledgement
		x.a.commit(part(x.held, "o1", "o2", "o3"), 0)
		if stored := x.stats(2).Enqueued; stored != 3 {
			t.Errorf("%d messages were stored, want 3", stored)
		}
	})
}

// The refused part must leave no trace in the projections of the publishes around it.
func TestRefusedTransactionHasNoEffect(t *testing.T) {
	in, out := model.Limits{MaxMessages: 2}, model.Limits{MaxMessages: 2, Overflow: model.OverflowReject}
	withTransactions(t, in, out, func(t *testing.T, x *txnTest) {
		key := &model.DedupKey{ID: model.Digest{1}, Window: model.DedupWindow{Messages: 10, Millis: 60_000}}
		p := part(x.held)
		p.Publishes = rpc.EncodePublishes([]rpc.PublishItem{
			{Address: "out", Payload: []byte("1"), Key: key}, {Address: "in"}, {Address: "out"}, {Address: "out"},
		})
		batch := x.a.partBatch(p)
		batch.Items = append(batch.Items,
			rpc.PublishItem{StreamSeq: 5, Address: "out", Payload: []byte("1"), Key: key}, rpc.PublishItem{StreamSeq: 6, Address: "in"},
			rpc.PublishItem{StreamSeq: 7, Address: "in"})
		x.a.n = 7
		x.a.send(batch)
		if got := x.a.receive(); !strings.Contains(got, "ack through 7 refused 4(transaction-size s2 3/2)") {
			t.Fatalf("got %q", got)
		}
		x.wantBacklogs(backlogs{in: 4, out: 1})
		x.a.commit(part(x.held, "o"), 0)
		x.wantBacklogs(backlogs{in: 2, out: 2})
	})
}

func TestTransactionNeedsItsDeliveries(t *testing.T) {
	for name, lose := range map[string]func(*txnTest){
		"acknowledged": func(x *txnTest) { x.a.accept(onLink{sub: 1, gen: 1}, x.held[1]) },
		"timed out":    func(x *txnTest) { x.a.outcome(onLink{sub: 1, gen: 1}, rpc.Modified, rpc.FlagFailed, x.held[1]) },
		"redelivered": func(x *txnTest) {
			x.a.outcome(onLink{sub: 1, gen: 1}, rpc.Modified, rpc.FlagFailed, x.held[1])
			x.a.send(&pb.Credit{Sub: 1, Gen: 1, Limit: 3})
		},
		"stolen":  func(x *txnTest) { x.connect("b", 1).attach(attachment{sub: 1, gen: 2, credit: 3}) },
		"dropped": func(x *txnTest) { x.request(&pb.DropMessagesRequest{Sub: 1, Seq: x.held[1].Seq}, nil) },
		"locked":  func(x *txnTest) { x.prepare(part(x.held[1:]), 0) },
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
				lose(x)
				before := len(x.pending(1))
				x.a.commit(part(x.held, "o"), model.ReasonDeliveryLost)
				x.wantBacklogs(backlogs{in: before, out: 0})
			})
		})
	}
}

// A router resends its stream before it reattaches its links.
func TestTransactionWaitsForReattach(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
		x.restart()
		a := x.reconnect(x.a)
		a.receive()
		a.send(a.partBatch(part(x.held, "o")))
		a.want()
		a.attach(attachment{sub: 1, gen: 1, credit: 0}, &pb.UnackedDelivery{Seq: 1}, &pb.UnackedDelivery{Seq: 2})
		x.wantBacklogs(backlogs{in: 1, out: 1})
	})
}

func TestTransactionRejectsIntoDeadLetters(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
		x.mover.set(func(m *fakeMover) { m.to = "dead" })
		p := part(x.held)
		p.Outcomes[0].Rejected = true
		p.Outcomes[0].Encoded = amqp.AppendState(nil, amqp.Rejected{Error: amqp.Errorf(amqp.ErrCondDecodeError, "bad")})
		id := x.prepare(p, 0)
		x.restart()
		x.finish(id, true)
		x.wantBacklogs(backlogs{in: 1, out: 0})
		if got, want := x.mover.show(t), "dead:m1(rejected in/1.1 of s1 x1)"; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

// A prepared message outlasts its link, a leader, a purge and max-age. Nothing overtakes it.
func TestPreparedMessagesAreLocked(t *testing.T) {
	for name, commit := range map[string]bool{"commit": true, "abort": false} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, model.Limits{MaxAgeMS: 60_000}, model.Limits{}, func(t *testing.T, x *txnTest) {
				id := x.prepare(part(x.held[:1], "o"), 0)
				x.restart()
				b := x.connect("b", 1)
				b.attach(attachment{sub: 1, gen: 2, credit: 10})
				x.sleep(2 * time.Second)
				if got := b.deliveries(); len(got) > 0 {
					t.Fatalf("messages %v were delivered past the lock", seqsOfDeliveries(got))
				}
				if s := x.stats(1); stalledBy(s) != rpc.StallTransaction || s.Stalls[0].Count != 1 || s.Stalls[0].Detail != "2" {
					t.Errorf("got stalls %v", s.Stalls)
				}
				err := x.tryRequest(&pb.DropMessagesRequest{Sub: 1, Seq: 1}, nil)
				if err == nil || !strings.Contains(err.Error(), "locked") {
					t.Errorf("skipping the message: got %v", err)
				}
				x.request(&pb.DropMessagesRequest{Sub: 1, Through: 2}, nil)
				x.sleep(2 * time.Minute)
				x.wantBacklogs(backlogs{in: 1, out: 0})

				x.setLimits(1, model.Limits{})
				x.finish(id, commit)
				x.finish(id, commit)
				want := []uint64{1}
				if commit {
					want = nil
					x.wantBacklogs(backlogs{in: 0, out: 1})
				}
				if got := seqsOfDeliveries(b.deliveries()); !slices.Equal(got, want) {
					t.Errorf("got deliveries %v, want %v", got, want)
				}
			})
		})
	}
}

func TestPreparedPublishesKeepTheirPlace(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{MaxMessages: 3, Overflow: model.OverflowReject}, func(t *testing.T, x *txnTest) {
		id := x.prepare(part(nil, "o1", "o2"), 0)
		x.restart()
		x.a = x.reconnect(x.a)
		x.prepare(part(nil, "o3", "o4"), model.ReasonLimit)
		deleted := new(pb.UpdateCursorsResponse)
		if x.request(&pb.UpdateCursorsRequest{EndEmpty: []uint64{2}}, deleted); len(deleted.Refused) != 1 {
			t.Fatal("a subscription with prepared messages was deleted as empty")
		}

		late := x.subscribe("out", model.Limits{})
		x.setLimits(2, model.Limits{MaxMessages: 1, Overflow: model.OverflowReject})
		x.pressure.Store(&rpc.Pressure{Level: rpc.LevelFull, Reason: model.ReasonDisk})
		x.finish(id, true)
		x.wantBacklogs(backlogs{in: 3, out: 2})
		if got := x.pending(late); len(got) != 2 {
			t.Errorf("a subscription that is older than the commit has %v", got)
		}
	})
}

func TestAbandonedPartAsksItsDecider(t *testing.T) {
	for name, commit := range map[string]bool{"commit": true, "abort": false} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
				x.shards.start(commit)
				x.prepare(part(x.held, "o"), 0)
				x.sleep(ingest.PrepareTimeout / 2)
				if prepared, _ := x.machine.Transactions.Usage(); prepared != 1 {
					t.Fatal("the part was finished while its router was connected")
				}
				x.a.disconnect()
				x.sleep(ingest.OrphanTimeout)
				if prepared, _ := x.machine.Transactions.Usage(); prepared != 0 {
					t.Fatal("the part was not finished")
				}
				if commit {
					x.wantBacklogs(backlogs{in: 1, out: 1})
				} else {
					x.wantBacklogs(backlogs{in: 3, out: 0})
				}
			})
		})
	}
}

func TestDeciderKeepsItsAnswer(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
		id := func(n uint64) *pb.TransactionID {
			return &pb.TransactionID{Router: "a", Decider: 1, Stream: x.a.stream, Number: n}
		}
		decide := func(id *pb.TransactionID, reason model.Reason) {
			t.Helper()
			p := part(nil, "o")
			p.Id, p.Participants = id, []uint32{2, 3}
			x.a.commit(p, reason)
		}
		committed := func(n uint64) bool {
			response := new(pb.ResolveTransactionResponse)
			x.request(&pb.ResolveTransactionRequest{Id: id(n)}, response)
			return response.Committed
		}
		decide(id(1), 0)
		if committed(2) {
			t.Fatal("an unknown transaction is committed")
		}
		x.restart()
		x.a = x.reconnect(x.a)
		decide(id(2), model.ReasonTransactionTimeout)
		otherStream := id(3)
		otherStream.Stream++
		decide(otherStream, model.ReasonTransactionTimeout)
		if x.sleep(time.Hour); !committed(1) {
			t.Fatal("the decision was forgotten before its participants had applied it")
		}
		x.wantBacklogs(backlogs{in: 3, out: 1})

		x.shards.start(false)
		x.sleep(time.Second)
		slices.Sort(x.shards.finished)
		if _, decisions := x.machine.Transactions.Usage(); decisions != 0 || !slices.Equal(x.shards.finished, []uint32{2, 3}) {
			t.Errorf("%d decisions remain, and shards %v were called", decisions, x.shards.finished)
		}
	})
}

func TestMalformedTransactionResetsTheSession(t *testing.T) {
	for name, damage := range map[string]func(*pb.TransactionPart){
		"repeated outcome": func(p *pb.TransactionPart) { p.Outcomes[1] = p.Outcomes[0] },
		"unknown decider":  func(p *pb.TransactionPart) { p.Id = &pb.TransactionID{Router: "a", Decider: 4} },
		"no participants":  func(p *pb.TransactionPart) { p.Id = &pb.TransactionID{Router: "a", Decider: 1} },
		"one subscription": func(p *pb.TransactionPart) { p.Publishes = rpc.EncodePublishes([]rpc.PublishItem{{TargetSub: 1}}) },
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
				p := part(x.held, "o")
				damage(p)
				x.a.send(x.a.partBatch(p))
				if got := x.a.closeReason(); got != "malformed transaction" {
					t.Errorf("the session ended with %q", got)
				}
				x.wantBacklogs(backlogs{in: 3, out: 0})
			})
		})
	}
}

// A transaction that exceeds the limit by itself is refused with a different reason than one that finds the backlog full.
func TestTransactionLargerThanTheLimitIsRefusedForItsSize(t *testing.T) {
	withTransactions(t, model.Limits{}, model.Limits{MaxMessages: 3, Overflow: model.OverflowReject}, func(t *testing.T, x *txnTest) {
		x.a.commit(part(nil, "1", "2", "3", "4"), model.ReasonTransactionSize)
		x.prepare(part(nil, "1", "2", "3", "4"), model.ReasonTransactionSize)
		x.a.commit(part(nil, "1"), 0)
		x.a.commit(part(nil, "2", "3", "4"), model.ReasonLimit)
		x.wantBacklogs(backlogs{in: 3, out: 1})
	})
}

func TestG06TransactionAcknowledgesItsReports(t *testing.T) {
	withTransactions(t, model.Limits{MaxMessages: 4}, model.Limits{}, func(t *testing.T, x *txnTest) {
		x.a.publishValues("in", "m4", "m5", "m6", "m7")
		x.a.send(&pb.Credit{Sub: 1, Gen: 1, Limit: 3})
		carriers := x.a.deliveries()
		if len(carriers) != 1 || carriers[0].Gap == nil {
			t.Fatalf("got %+v, want one delivery with a gap", carriers)
		}
		x.a.commit(part(carriers), 0)
		if n := x.stats(1).Unreported; n != 0 {
			t.Errorf("%d drops are unreported after the commit", n)
		}
	})
}

// An edit moves a subscription that shares its feed to a fork. The room that a prepared part has reserved stays reserved
// there, also for a new leader, until the part ends.
func TestG06RebindKeepsReservations(t *testing.T) {
	for _, commits := range []bool{true, false} {
		withTransactions(t, model.Limits{}, model.Limits{MaxMessages: 3, Overflow: model.OverflowReject}, func(t *testing.T, x *txnTest) {
			const out = 2
			x.subscribe("out", model.Limits{})
			id := x.prepare(part(nil, "a", "b"), 0)
			x.rebind(out, "out,more", "")
			x.a.commit(part(nil, "c", "d"), model.ReasonLimit)

			x.restart()
			x.a = x.reconnect(x.a)
			x.a.commit(part(nil, "c", "d"), model.ReasonLimit)

			x.finish(id, commits)
			if commits {
				x.a.commit(part(nil, "c"), 0)
			} else {
				x.a.commit(part(nil, "c", "d", "e"), 0)
			}
			x.wantBacklogs(backlogs{in: 3, out: 3})
		})
	}
}
