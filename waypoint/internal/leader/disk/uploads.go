package disk

import (
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// UploadSpace is the node's measurement of how much disk space uploads take, and how much is left. It is immutable.
type UploadSpace struct {
	Used uint64 // bytes of the uploads in all shards of this node
	Free uint64 // Free is the bytes left until publishers are throttled or, if they already are, until the disks count as full.
}

// UploadLimiter keeps unfinished large messages from filling the disk (G15). A large message is stored part by part, as an
// upload, and joins a backlog only when it is complete. That may take hours, and no retention limit applies meanwhile.
//
// The limiter admits every part until UploadSpace.Used exceeds UploadSpace.Free. For example, with 10 GiB free and no other
// writes, uploads can take 5 GiB, which leaves 5 GiB free.
//
// Beyond that point, a part is admitted only if its user's uploads in this shard stay within a small allowance. This stops the
// heavy users, while other users can still send large messages. With 4 GiB free and 8 shards, the allowance is 4 GiB / 2 / 8 =
// 256 MiB.
type UploadLimiter struct {
	machine    *shard.Machine
	shardCount uint32
	survey     func() *UploadSpace

	users map[shard.UploadID]string

	// Measure sets these fields for each batch.
	space *UploadSpace  // nil if uploads are not limited
	held  account.Tally // by user, the bytes of the uploads in this shard
}

// NewUploadLimiter returns the limiter for one of shardCount shards. survey returns the latest UploadSpace, or nil for no bound.
func NewUploadLimiter(m *shard.Machine, shardCount uint32, survey func() *UploadSpace) *UploadLimiter {
	return &UploadLimiter{machine: m, shardCount: shardCount, survey: survey}
}

// Measure refreshes the free space and each user's total. Call it once per batch, before Admit.
//
// Only l.users records which user an upload belongs to, and that map is not replicated. After a failover, an existing upload
// therefore counts toward its user's total only once the new leader has admitted another part of that upload.
func (l *UploadLimiter) Measure() {
	l.space = l.survey()
	l.held = account.Tally{}
	for id, user := range l.users {
		if bytes := l.machine.UploadedBytes(id.Stream, id.Upload); bytes > 0 {
			l.held.Add(user, int64(bytes))
		} else {
			delete(l.users, id)
		}
	}
}

// smallAllowance returns how many bytes of uploads each user may hold in this shard while space is low. That is half of the free
// space, divided by the number of shards.
func (l *UploadLimiter) smallAllowance() uint64 {
	return l.space.Free / 2 / uint64(max(l.shardCount, 1))
}

// Admit returns a refusal if there is no room for an upload's next part. Otherwise it adds the part's size to the user's total.
func (l *UploadLimiter) Admit(id shard.UploadID, user string, size int) *pb.Refusal {
	isSpaceLow := l.space != nil && l.space.Used > l.space.Free
	if isSpaceLow && uint64(l.held.Held(user))+uint64(size) > l.smallAllowance() {
		return &pb.Refusal{
			Condition: rpc.OverLimit, Reason: uint32(model.ReasonDisk), LimitName: rpc.LimitUploadSpace,
			Used: l.space.Used, Limit: l.space.Free, RetryAfterMs: rpc.RetryAfterMs,
		}
	}
	if l.users == nil {
		l.users = map[shard.UploadID]string{}
	}
	l.users[id] = user
	l.held.Add(user, int64(size))
	return nil
}
