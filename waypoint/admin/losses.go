package admin

import (
	"context"
	"net/http"
)

// PathLosses is the path of Client.Losses.
const PathLosses = "/v1/drops"

// LossesRequest is the request of Client.Losses.
type LossesRequest struct {
	DropFilter
	Owner string `json:"-" query:"owner" doc:"Only the subscriptions of this user; $operator for the queues."`
	Limit uint64 `json:"-" query:"limit" minimum:"1" maximum:"500" doc:"The most rows to list. Default: 20."`
}

// Losses sums up the dropped messages of all subscriptions and queues. A user without the role monitor sees only the user's own
// subscriptions, and the queues that the user may receive from.
func (c *Client) Losses(ctx context.Context, req LossesRequest) (Losses, error) {
	return call[Losses](ctx, c, http.MethodGet, PathLosses, req)
}

// Losses summarizes the drop logs of all subscriptions and queues. A message counts for each subscription that has dropped it.
// A subscription's drop log is erased with the subscription.
type Losses struct {
	Causes     []DropGroup `json:"causes" doc:"The sum of all rows, by cause, in the same order as rows. from and through are 0."`
	Rows       []Loss      `json:"rows" doc:"The rows with the most messages that were neither redelivered nor moved come first."`
	Omitted    uint64      `json:"omitted,omitempty" doc:"Number of further rows."`
	Incomplete []string    `json:"incomplete,omitempty" doc:"Why some shards are missing from the figures."`
}

// Loss describes the drops of one subscription or queue that have one cause.
type Loss struct {
	BacklogName
	DropGroup
}
