package rpc

// Forecast is how fast a backlog has changed lately, and when it comes to a limit if that goes on.
type Forecast struct {
	WindowMs uint64 `json:"over_ms"` // the time that the rates are of
	In       Rate   `json:"in"`      // published
	Out      Rate   `json:"out"`     // settled by the subscriber, or expired

	// Limit is the cause for which something is given up first, and LeftMS how soon; "": no limit is in sight.
	Limit       string `json:"limit,omitempty"`
	RemainingMs uint64 `json:"left_ms,omitempty"`
}

// Rate is per second.
type Rate struct {
	Messages float64 `json:"messages"`
	Bytes    float64 `json:"bytes"`
}
