package admin

import (
	"context"
	"net/http"
	"time"
)

// SeekRequest is the request of Client.Seek.
type SeekRequest struct {
	SubscriptionRef
	To     string `json:"to" doc:"earliest, latest, a sequence number, an RFC 3339 time, or a negative duration such as -2h."`
	DryRun bool   `json:"dryRun,omitempty" doc:"Report the effect, and change nothing."`
}

// SeekResult is the effect of a seek.
type SeekResult struct {
	Name   string `json:"name" doc:"Subscription name."`
	DryRun bool   `json:"dryRun,omitempty" doc:"Nothing was changed."`

	Backlog  Amount `json:"backlog" doc:"The backlog after the seek."`
	Replayed Amount `json:"replayed" doc:"The part of the new backlog that was not in the old backlog."`
	Skipped  Amount `json:"skipped" doc:"The part of the old backlog that is dropped, with the cause seek."`

	Unrecoverable Amount `json:"unrecoverable,omitzero" doc:"An estimate of the dropped messages, including earlier ones, that cannot be kept."`

	FirstSeq    uint64     `json:"firstSeq,omitempty" doc:"Sequence number of the next message. Absent if the backlog is empty."`
	FirstStored *time.Time `json:"firstStored,omitempty" doc:"When that message was stored."`
}

// Seek moves a subscription or queue to another position, even while consumers are attached. Seek fails if the position is older
// than the retained messages, or if the new backlog would exceed the subscription's limits.
func (c *Client) Seek(ctx context.Context, req SeekRequest) (SeekResult, error) {
	return call[SeekResult](ctx, c, http.MethodPost, PathSubscription+"/seek", req)
}

// Retention describes the messages that one rule of the policy retains for replay.
type Retention struct {
	Pattern     string `json:"pattern" doc:"The rule's pattern."`
	Shard       uint32 `json:"shard" doc:"The shard that stores the messages."`
	RetainAge   string `json:"retainAge,omitempty" doc:"The age limit. Absent if there is none."`
	RetainBytes uint64 `json:"retainBytes" doc:"The size limit, or 0 if there is none."`

	Messages  uint64 `json:"messages" doc:"Number of retained messages."`
	Bytes     uint64 `json:"bytes" doc:"Their size."`
	OldestAge string `json:"oldestAge,omitempty" doc:"Age of the oldest one."`
	FirstSeq  uint64 `json:"firstSeq,omitempty" doc:"The lowest sequence number at which a subscription can start."`
	LastSeq   uint64 `json:"lastSeq,omitempty" doc:"Sequence number of the newest one."`
	Error     string `json:"error,omitempty" doc:"Why these numbers are missing."`
}

// Retentions describes the retained messages of each policy rule that sets retain-age or retain-bytes.
func (c *Client) Retentions(ctx context.Context) ([]Retention, error) {
	return call[[]Retention](ctx, c, http.MethodGet, PathRetention, nil)
}

// RetentionChange describes the messages that one rule has retained for replay, and that a new policy deletes.
type RetentionChange struct {
	Pattern string   `json:"pattern" doc:"The pattern of the rule that retains them."`
	Removed bool     `json:"removed,omitempty" doc:"The rule no longer retains any messages."`
	Drops   uint64   `json:"drops" doc:"Retained messages that are deleted at once."`
	Except  []string `json:"except,omitempty" doc:"Narrower rules that retain some of the messages, so drops is an upper bound."`
	Error   string   `json:"error,omitempty" doc:"Why the number of deleted messages is unknown."`
}
