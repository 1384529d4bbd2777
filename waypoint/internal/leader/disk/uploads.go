package disk

import (
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// UploadSpace compares the size of the uploads of all shards with the free disk space. An upload is the stored part of a large
// message that is not published yet. An UploadSpace is immutable.
type UploadSpace struct {
	Used uint64 // bytes of all uploads
	Free uint64 // bytes that can still be written before publishers are throttled or refused
}

// UploadLimiter keeps uploads from filling the disk (G15). An upload belongs to no backlog yet, so no retention limit applies,
// and a client may take hours to finish the upload.
//
// Uploads may grow until they are as large as the remaining free space, so they can take about half of the space. Beyond that
// point, each user still has a small allowance in each shard, so that one user's uploads do not block the large messages of other
// users. For example, with 3 GiB of uploads, 2 GiB free and 8 shards, the allowance is 128 MiB.
//
// Only the leader knows the user of each upload. A new leader learns the user from the upload's next part.
type UploadLimiter struct {
	machine    *shard.Machine
	shardCount uint32
	survey     func() *UploadSpace

	users map[shard.UploadID]string

	// Measure sets these fields for each batch.
	space *UploadSpace  // nil if there is no bound
	held  account.Tally // by user, the bytes of the uploads in this shard
}

// NewUploadLimiter returns the limiter for one of shardCount shards. survey returns the latest UploadSpace, or nil for no bound.
func NewUploadLimiter(m *shard.Machine, shardCount uint32, survey func() *UploadSpace) *UploadLimiter {
	return &UploadLimiter{machine: m, shardCount: shardCount, survey: survey}
}

// Measure prepares Admit for a new batch, and forgets the uploads that have ended.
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

// smallAllowance returns the bytes that a user may always upload to this shard. Over all shards, that is half of the free space.
func (l *UploadLimiter) smallAllowance() uint64 {
	return l.space.Free / 2 / uint64(max(l.shardCount, 1))
}

// Admit charges a user for a part of an upload, or returns a refusal.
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
