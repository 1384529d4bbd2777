package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// MaxTransactionPartBytes bounds an encoded pb.TransactionPart, which is one shard's share of a transaction.
const MaxTransactionPartBytes = 16 << 20

// EncodePublishes returns the value of pb.TransactionPart.Publishes.
func EncodePublishes(items []PublishItem) []byte { return (&PublishBatch{Items: items}).appendTo(nil) }

// DecodePublishes reverses EncodePublishes. The items alias b. It returns an error for an item that a transaction cannot contain:
// one that is canceled, is itself a transaction, targets a single subscription, is a dead letter, or has more than MaxInlineBytes
// of payload.
func DecodePublishes(b []byte) ([]PublishItem, error) {
	var m PublishBatch
	var r reader
	r.Buf = b
	m.decode(&r)
	if r.Err != nil {
		return nil, r.Err
	}
	for i := range m.Items {
		if v := &m.Items[i]; v.Canceled || v.Transaction || v.TargetSub != 0 || v.DeadLetterOf != 0 || len(v.Payload) > MaxInlineBytes {
			return nil, fmt.Errorf("publish %d cannot be part of a transaction", i)
		}
	}
	return m.Items, nil
}

// DecodeTransactionPart decodes and validates the payload of a PublishItem that has Transaction set.
func DecodeTransactionPart(b []byte) (*pb.TransactionPart, []PublishItem, error) {
	if len(b) > MaxTransactionPartBytes {
		return nil, nil, fmt.Errorf("%d bytes exceed the maximum of %d", len(b), MaxTransactionPartBytes)
	}
	part := new(pb.TransactionPart)
	if err := proto.Unmarshal(b, part); err != nil {
		return nil, nil, err
	}
	for i := 1; i < len(part.Outcomes); i++ {
		if CompareOutcomes(part.Outcomes[i-1], part.Outcomes[i]) >= 0 {
			return nil, nil, errors.New("the outcomes are repeated or out of order")
		}
	}
	items, err := DecodePublishes(part.Publishes)
	return part, items, err
}

// CompareOutcomes defines the order of pb.TransactionPart.Outcomes: by subscription, and then by sequence number.
func CompareOutcomes(a, b *pb.TransactionOutcome) int {
	return cmp.Or(cmp.Compare(a.Sub, b.Sub), cmp.Compare(a.Seq, b.Seq))
}

// FinishTransaction commits or aborts the prepared parts of a transaction in all the given shards concurrently, and waits for the
// responses.
func FinishTransaction(ctx context.Context, c Caller, id *pb.TransactionID, shards []uint32, commit bool) error {
	errs := make([]error, len(shards))
	var wg sync.WaitGroup
	for i, shard := range shards {
		wg.Go(func() { _, errs[i] = c.CallLeader(ctx, shard, &pb.FinishTransactionRequest{Id: id, Commit: commit}) })
	}
	wg.Wait()
	return errors.Join(errs...)
}
