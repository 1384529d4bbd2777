package leader

import (
	"bytes"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

const testTailSize = 1000

// largePart uploads one tail for each address, and returns a part that publishes them.
func (x *txnTest) largePart(addresses ...string) *pb.TransactionPart {
	var items []rpc.PublishItem
	for i, address := range addresses {
		upload := uint64(i + 1)
		x.a.send(&rpc.UploadPart{Upload: upload, Address: address, Payload: partAt(0, testTailSize)})
		items = append(items, rpc.PublishItem{Address: address, Payload: []byte("head"), Upload: upload, TailSize: testTailSize})
	}
	stream, _ := x.machine.FindStream("a", 1)
	return &pb.TransactionPart{Publishes: rpc.EncodePublishes(items), UploadStream: stream.ID}
}

func (x *txnTest) wantUploads(want int) {
	x.t.Helper()
	if err := x.machine.Check(); err != nil {
		x.t.Fatal(err)
	}
	if got, _ := x.machine.UploadUsage(); got != want {
		x.t.Fatalf("got %d uploads, want %d", got, want)
	}
}

// wantTail checks the tail of the only message of "out".
func (x *txnTest) wantTail() {
	x.t.Helper()
	x.wantBacklogs(backlogs{in: 3, out: 1})
	tail, _, err := x.machine.ReadTail(x.cursor(2).Feed, x.pending(2)[0], 0)
	if err != nil || !bytes.Equal(tail, partAt(0, testTailSize)) {
		x.t.Fatalf("got a tail of %d bytes and %v, want the uploaded one", len(tail), err)
	}
}

func TestTransactionTakesOverItsUploads(t *testing.T) {
	for name, test := range map[string]func(*testing.T, *txnTest){
		"in one shard": func(_ *testing.T, x *txnTest) {
			x.a.commit(x.largePart("unsubscribed", "out"), 0)
			x.wantTail()
		},
		"prepared": func(_ *testing.T, x *txnTest) {
			id := x.prepare(x.largePart("out", "unsubscribed"), 0)
			x.a.send(&pb.ActiveUploads{}) // the router no longer waits, but the decider may have committed
			x.restart()
			x.wantUploads(2)
			x.finish(id, true)
			x.wantTail()
		},
		"aborted": func(_ *testing.T, x *txnTest) {
			x.finish(x.prepare(x.largePart("out"), 0), false)
			x.wantBacklogs(backlogs{in: 3, out: 0})
		},
		"upload is gone": func(_ *testing.T, x *txnTest) {
			p := x.largePart("out", "out")
			x.a.send(&pb.ActiveUploads{Uploads: []uint64{1}})
			x.a.commit(p, model.ReasonTransactionTimeout)
			x.wantBacklogs(backlogs{in: 3, out: 0})
			x.a.send(&pb.ActiveUploads{})
		},
		"upload of another stream": func(_ *testing.T, x *txnTest) {
			p := x.largePart("out")
			p.UploadStream++
			x.a.commit(p, model.ReasonTransactionTimeout)
			x.a.send(&pb.ActiveUploads{})
		},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, model.Limits{}, model.Limits{}, func(t *testing.T, x *txnTest) {
				test(t, x)
				x.wantUploads(0)
			})
		})
	}
}

// Each upload fits into the backlog by itself.
func TestG06LargeMessagesOfTransactionCountTogether(t *testing.T) {
	out := model.Limits{MaxBytes: testTailSize * 3 / 2, Overflow: model.OverflowReject}
	withTransactions(t, model.Limits{}, out, func(t *testing.T, x *txnTest) {
		x.a.commit(x.largePart("out", "out"), model.ReasonTransactionSize)
		x.wantBacklogs(backlogs{in: 3, out: 0})
	})
}
