package rpc

import "github.com/posthouse/posthouse/waypoint/model"

// Requests to a shard's leader: their op, and the JSON bodies of request and response. All are idempotent by content.
const (
	// OpCursors makes, ends and changes cursors: CursorsRequest, CursorsResponse. It is answered when all of it is applied. Start of
	// a subscription that has a cursor, End, Limits and Resume of one that has none are successes.
	OpCursors = "cursors"
	// OpStats tells about cursors: StatsRequest, StatsResponse.
	OpStats = "stats"
)

// UpdateCursorsRequest is the body of OpCursors.
type UpdateCursorsRequest struct {
	Start  []StartCursor  `json:"start,omitempty"`
	End    []uint64       `json:"end,omitempty"`
	Limits []CursorLimits `json:"limits,omitempty"`
	// EndIdle are shared subscriptions that end if nothing is kept for them and nobody is there; else they are refused.
	EndIdle []uint64 `json:"end_idle,omitempty"`
	// EndEmpty are subscriptions that end if nothing is kept for them, whoever is there; else they are refused.
	EndEmpty []uint64 `json:"end_empty,omitempty"`
	// Resume has subscriptions hold again what comes, which their limit has suspended.
	Resume []uint64 `json:"resume,omitempty"`
}

// StartCursor asks for a cursor at the end of a topic.
type StartCursor struct {
	Sub      uint64       `json:"sub"`
	Address  string       `json:"address"`
	Selector string       `json:"selector,omitempty"` // of what it holds of the address; "": all
	Owner    string       `json:"owner"`
	Name     string       `json:"name"`
	Limits   model.Limits `json:"limits"`
	Shared   bool         `json:"shared,omitempty"` // several links compete for its messages
}

// CursorLimits asks for other limits, and says whether the subscription was removed and may come back: until then its link is over, and no
// other is taken.
type CursorLimits struct {
	Sub     uint64       `json:"sub"`
	Limits  model.Limits `json:"limits"`
	Removed bool         `json:"removed,omitempty"`
	Name    string       `json:"name,omitempty"`    // what it is called now; empty: as before
	Version uint64       `json:"version,omitempty"` // a later one says something newer; what is older than a removal, or its end, does nothing
}

// UpdateCursorsResponse answers OpCursors.
type UpdateCursorsResponse struct {
	Refused []CursorRefusal `json:"refused,omitempty"`
}

// CursorRefusal names a cursor that can't be.
type CursorRefusal struct {
	Sub   uint64 `json:"sub"`
	Error Error  `json:"error"`
}

// StatsRequest is the body of OpStats. No Subs: all.
type StatsRequest struct {
	Subs []uint64 `json:"subs,omitempty"`
}

// StatsResponse answers OpStats; subscriptions without a cursor here are left out.
type StatsResponse struct {
	Stats []CursorStats `json:"stats,omitempty"`
}

// CursorStats tells about one cursor. Captured = Confirmed + GivenUp + Messages, in messages.
type CursorStats struct {
	Sub        uint64            `json:"sub"`
	Messages   uint64            `json:"messages"` // the backlog
	Bytes      uint64            `json:"bytes"`
	OldestMs   uint64            `json:"oldest_ms"` // age of its oldest message
	InFlight   uint64            `json:"in_flight"`
	Parked     uint64            `json:"parked,omitempty"` // undeliverable-here: they wait for another link
	Stored     uint64            `json:"captured"`
	Acked      uint64            `json:"confirmed"`
	Dropped    uint64            `json:"given_up"`
	Causes     map[string]uint64 `json:"causes,omitempty"` // given up, by cause
	Unreported uint64            `json:"unheard"`          // given up and not heard of yet
	Pinned     uint64            `json:"pinned"`           // bytes on disk from its floor on
	Floor      uint64            `json:"floor"`
	Head       uint64            `json:"head"`
	Router     string            `json:"router,omitempty"` // where its link is
	Links      uint64            `json:"links,omitempty"`
	Stalls     []Stall           `json:"stalls,omitempty"` // why nothing flows; none: something does

	// With a cause in Cut the subscription holds nothing of what has come since CutTime (Unix milliseconds): Missed messages, a part of GivenUp.
	SuspendCause string `json:"cut,omitempty"`
	SuspendedAt  int64  `json:"cut_time,omitempty"`
	Skipped      uint64 `json:"missed,omitempty"`

	Lost      Amount    `json:"lost,omitzero"`        // what limits of the backlog have cost, a part of GivenUp
	LostSince int64     `json:"lost_since,omitempty"` // when they first did, Unix milliseconds
	Forecast  *Forecast `json:"outlook,omitempty"`    // nil: not known yet
}
