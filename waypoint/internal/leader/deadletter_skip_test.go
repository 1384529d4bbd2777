package leader

import (
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A skipped message becomes a dead letter, whether it is with a consumer or has never been sent.
func TestSkipMovesToDeadLetters(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, mover *fakeMover) {
		sub := ts.subscribe("jobs", model.Limits{})
		worker := ts.connect("r1", 1)
		worker.publishValues("jobs", "sent", "kept", "unsent", "last")
		worker.attach(attachment{sub: sub, gen: 1, credit: 1})
		sent := wantSeqs(t, worker, "1")

		for _, seq := range []uint64{1, 3} {
			if got := ts.dropMessages(&pb.DropMessagesRequest{Sub: sub, Seq: seq}); got.DeadLetterAddress != "dead" {
				t.Fatalf("skip %d: got %+v, want a move to dead", seq, got)
			}
		}
		ts.wantMoved(mover, "dead:sent(operator jobs/1.1 of s1 x0) dead:unsent(operator jobs/1.3 of s1 x0)")
		ts.wantPending(sub, []uint64{2, 4})

		// The late outcome does not bring the message back.
		worker.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, sent...)
		worker.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		wantSeqs(t, worker, "2 4")
	})
}

// If the dead letter cannot be stored, the operator is told why, and the message is not lost.
func TestSkipFailsAndKeepsTheMessageIfItsMoveIsRefused(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, mover *fakeMover) {
		sub := ts.subscribe("jobs", model.Limits{})
		worker := ts.connect("r1", 1)
		worker.publishValues("jobs", "bad", "good")
		mover.set(func(m *fakeMover) { m.fail = errors.New("dead is full") })

		err := ts.tryRequest(&pb.DropMessagesRequest{Sub: sub, Seq: 1}, new(pb.DropMessagesResponse))
		if err == nil || !strings.Contains(err.Error(), "dead is full") {
			t.Fatalf("skip: got error %v, want the refusal", err)
		}

		// The request has failed, so it has no later effect.
		mover.set(func(m *fakeMover) { m.fail = nil })
		ts.sleep(time.Minute)
		ts.wantMoved(mover, "")
		worker = ts.connect("r2", 1)
		worker.attach(attachment{sub: sub, gen: 1, credit: 10})
		wantSeqs(t, worker, "1 2")
	})
}

// With dead-letter-expired, max-age moves messages. They stay in the backlog until their dead letters are stored.
func TestMaxAgeMovesToDeadLetters(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, mover *fakeMover) {
		mover.set(func(m *fakeMover) {
			m.expired = true
			m.fail = errors.New("dead is full")
		})
		sub := ts.subscribe("jobs", model.Limits{MaxAgeMS: 3600_000})
		publisher := ts.connect("r1", 1)
		publisher.publishValues("jobs", "old")
		ts.sleep(30 * time.Minute)
		publisher = ts.connect("r2", 1)
		publisher.publishValues("jobs", "young")
		ts.sleep(31 * time.Minute)
		ts.wantPending(sub, []uint64{1, 2})

		mover.set(func(m *fakeMover) { m.fail = nil })
		ts.sleep(time.Minute)
		ts.wantMoved(mover, "dead:old(max-age jobs/1.1 of s1 x0)")
		ts.wantPending(sub, []uint64{2})
	})
}

// The skip shares a batch with the message's failure, and is refused before that batch is applied. The consumer gets the
// message again, and its new outcome must not be taken for the one in the batch.
func TestFailedSkipDuringACommitLosesNoLaterOutcome(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, mover *fakeMover) {
		mover.set(func(m *fakeMover) { m.fail = errors.New("dead is full") })
		sub := ts.subscribe("jobs", model.Limits{})
		worker := ts.connect("r1", 1)
		worker.publishValues("jobs", "job")
		worker.attach(attachment{sub: sub, gen: 1, credit: 10})
		first := wantSeqs(t, worker, "1")

		ts.raft.applyHeld(true)
		worker.publishValues("other", "so that the outcome and the request wait for the same batch")
		worker.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, first...)
		ts.leader.Handle("meta", &pb.DropMessagesRequest{Sub: sub, Seq: 1}, func(proto.Message, error) {})
		ts.wait()
		ts.raft.applyHeld(true)
		worker.accept(onLink{sub: sub, gen: 1}, worker.after(ts, 300*ms, 1)...)
		ts.raft.release()
		ts.wait()
		ts.wantPending(sub, nil)
	})
}

// The leader dies after it has stored the dead letter of an old message and sent a later one. The next leader completes the
// move, and does not send the old message.
func TestG03NextLeaderCompletesAMaxAgeMoveWithoutDelivery(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, mover *fakeMover) {
		mover.set(func(m *fakeMover) {
			m.expired = true
			m.fail = errors.New("dead is full")
		})
		sub := ts.subscribe("jobs", model.Limits{MaxAgeMS: 5000})
		worker := ts.connect("r1", 1)
		worker.attach(attachment{sub: sub, gen: 1, credit: 0})
		worker.publishValues("jobs", "old")
		ts.sleep(10 * time.Second)
		worker.publishValues("jobs", "young")
		worker.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 1})
		worker.accept(onLink{sub: sub, gen: 1}, worker.after(ts, 0, 2)...)

		ts.raft.applyHeld(true)
		mover.set(func(m *fakeMover) { m.fail = nil })
		ts.sleep(maxMoveBackoff + time.Second)
		ts.depose()
		ts.raft.drop(errors.New("leadership lost"))
		ts.raft.release()
		ts.restart()

		worker = ts.reconnect(worker)
		worker.attach(attachment{sub: sub, gen: 1, credit: 10})
		worker.after(ts, time.Second)
		ts.wantMoved(mover, "dead:old(max-age jobs/1.1 of s1 x0)")
		ts.wantPending(sub, nil)
	})
}

// A message exceeds max-age while nothing can be committed. After a restart of all members, the group's time resumes at its last
// command, so the message is young again. No later message may have overtaken it.
func TestG03MessageIsNotSkippedForAnAgeThatIsNotCommitted(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, mover *fakeMover) {
		mover.set(func(m *fakeMover) {
			m.expired = true
			m.fail = errors.New("dead is full")
		})
		sub := ts.subscribe("jobs", model.Limits{MaxAgeMS: 5000})
		worker := ts.connect("r1", 1)
		worker.attach(attachment{sub: sub, gen: 1, credit: 1})
		worker.publishValues("jobs", "first", "old")
		ts.sleep(3 * time.Second)
		worker.publishValues("jobs", "young")
		worker.accept(onLink{sub: sub, gen: 1}, worker.after(ts, 0, 1)...)
		ts.wait()

		ts.raft.applyHeld(true)
		ts.sleep(3 * time.Second)
		worker.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 2})
		worker.after(ts, 0, 2)
	})
}
