package rpc

// OpWouldGiveUp tells what subscriptions would lose at once under other limits: WouldGiveUpRequest, WouldGiveUpResponse. Nothing is changed.
const OpWouldGiveUp = "would-give-up"

// DryRunLimitsRequest is the body of OpWouldGiveUp.
type DryRunLimitsRequest struct {
	Limits []CursorLimits `json:"limits"`
}

// DryRunLimitsResponse answers OpWouldGiveUp for the first of those that were asked about, one at least: a leader has other things to do. Ask
// again for the rest.
type DryRunLimitsResponse struct {
	Messages []uint64            `json:"messages"`         // each one's; 0 also of a subscription that the shard does not have
	Causes   []map[string]Amount `json:"causes,omitempty"` // ... by cause
}

// Amount is a part of a backlog.
type Amount struct {
	Messages uint64 `json:"messages"`
	Bytes    uint64 `json:"bytes"`
}
