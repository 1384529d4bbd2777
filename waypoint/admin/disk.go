package admin

import (
	"context"
	"net/http"
)

// PathDisk is the path of Client.DiskUse.
const PathDisk = "/v1/disk"

// DiskUseRequest is the request of Client.DiskUse.
type DiskUseRequest struct {
	Limit uint64 `json:"-" query:"limit" minimum:"1" maximum:"500" doc:"The most backlogs and users to list. Default: 20."`
}

// DiskUse lists the subscriptions, histories and users that keep the most bytes on disk, and the members' volumes.
func (c *Client) DiskUse(ctx context.Context, req DiskUseRequest) (DiskUse, error) {
	return call[DiskUse](ctx, c, http.MethodGet, PathDisk, req)
}

// DiskUse says who uses the disk. A replica stores each message once, but the message counts in full for every backlog and user
// that keeps it. The sizes can therefore add up to more than Volume.Stored.
type DiskUse struct {
	Volumes      []Volume      `json:"volumes" doc:"The data volume of each member."`
	Backlogs     []BacklogSize `json:"backlogs" doc:"The largest subscriptions, queues and histories, largest first."`
	BacklogCount uint64        `json:"backlogCount" doc:"Number of all those that keep a message."`
	BacklogBytes uint64        `json:"backlogBytes" doc:"The sum of their sizes, in which a shared message counts several times."`
	Users        []UserSize    `json:"users" doc:"The users that keep the most bytes, largest first."`
	Incomplete   []string      `json:"incomplete,omitempty" doc:"Why some shards are missing from the figures."`
}

// Volume is the data volume of a member. The sizes are in bytes, and 0 if the member has not reported them.
type Volume struct {
	Node   string `json:"node" doc:"Node name."`
	Size   int64  `json:"size" doc:"Size of the volume, or 0 if the member does not respond."`
	Free   int64  `json:"free" doc:"Free bytes."`
	Stored int64  `json:"stored" doc:"Disk space of the member's replicas, including deleted messages whose space is not reclaimed yet."`
}

// BacklogName identifies a subscription, queue or history in DiskUse and Losses.
type BacklogName struct {
	ID      uint64 `json:"id" doc:"Subscription ID."`
	Name    string `json:"name" doc:"Subscription name, the address of a queue, or the pattern of a history."`
	Owner   string `json:"owner" doc:"The user that owns it; $operator for a queue, and $retention for a history."`
	Type    string `json:"type" enum:"subscription,queue,history" doc:"What it is."`
	Deleted bool   `json:"deleted,omitempty" doc:"It is deleted, and can still be undeleted."`
}

// BacklogSize is what a subscription, queue or history keeps on disk.
type BacklogSize struct {
	BacklogName
	Bytes            uint64 `json:"bytes" doc:"Size of its messages, including the recoverable ones."`
	RecoverableBytes uint64 `json:"recoverableBytes" doc:"Size of the dropped messages that can still be redelivered."`
}

// UserSize is what the subscriptions and queues that are charged to a user keep on disk.
type UserSize struct {
	Name  string `json:"name" doc:"User name; $operator for the queues that no user has created, and $retention for the histories."`
	Bytes uint64 `json:"bytes" doc:"An upper bound. Subscriptions with the same address and selector count their backlog once."`
}
