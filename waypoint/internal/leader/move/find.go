package move

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/deadletter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// MaxRequeueScan bounds the messages that one request examines, because a queue may have millions of messages and few matches.
const MaxRequeueScan = 10_000

// FindRequeueable scans the dead-letter queue req.Sub for messages to requeue. If req.Subscription is set, only dead letters from
// the subscription with that name match. If req.Selector is set, only messages that satisfy the selector match. With
// req.CheckOrigins, the operator may move a dead letter only if its original address matches a pattern in req.Origins.
//
// Each match is returned in messages, without its payload, or in denied if the operator may not move it. next is the seq at which
// the next request should continue, or 0 if the scan is complete.
func FindRequeueable(ctx context.Context, m *shard.Machine, req *pb.RequeueRequest) (
	messages []message.Message, denied []*pb.RequeueFailure, next uint64, err error) {
	limit := int(max(req.Count, 1))
	var step Step
	scanned := 0
	needsPayload := req.Subscription != "" || req.Selector != "" || req.CheckOrigins
	search, err := message.NewSearch(m, req.Selector)
	if err != nil {
		return nil, nil, 0, err
	}
	search.DroppedBy = req.Subscription
	_, err = message.ScanBacklog(m, req.Sub, req.From, func(stored *shard.Message) bool {
		if ctx.Err() != nil || (req.Through != 0 && stored.Seq > req.Through) {
			return false
		}
		if _, isListed := slices.BinarySearch(req.Seqs, stored.Seq); len(req.Seqs) > 0 && !isListed {
			return true // this does not count as scanned, because the caller has just read the same range in one page
		}
		if len(messages)+len(denied) == limit || step.IsFull() || scanned == MaxRequeueScan || search.Exhausted() {
			next = stored.Seq
			return false
		}
		scanned++
		if needsPayload {
			if !search.Read(stored) {
				// The message is not selected, was deleted during the scan, or could not be read.
				return search.Err == nil
			}
			origin, err := deadletter.Read(stored.Payload)
			permitted := func(pattern string) bool { return model.Match(pattern, origin.Address) }
			// If err is set, the message has no readable origin to check. Leave it to the move to report that error.
			if req.CheckOrigins && err == nil && !slices.ContainsFunc(req.Origins, permitted) {
				denied = append(denied, &pb.RequeueFailure{Seq: stored.Seq, Denied: true,
					Error: fmt.Sprintf("requeuing it requires the send permission on %q", origin.Address)})
				step.Add(uint64(len(stored.Payload)))
				return true
			}
		}
		step.Add(stored.After.Sub(stored.Before).Bytes)
		messages = append(messages, message.WithoutPayload(stored))
		return true
	})
	return messages, denied, next, errors.Join(ctx.Err(), err, search.Err)
}
