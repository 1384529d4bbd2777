package admin

import "time"

// Forecast is how fast a backlog has changed lately, and when it comes to a limit if that goes on.
type Forecast struct {
	Window string `json:"over"` // the time that the rates are of: a minute, or since the shard has had its leader
	In     Rate   `json:"in"`   // published
	Out    Rate   `json:"out"`  // settled by the subscriber, or expired
	// Limit is the one at which something is given up first (a cause), and LimitIn how soon. Missing: none is in sight.
	Limit   string `json:"limit,omitempty"`
	LimitIn string `json:"limitIn,omitempty"`
}

// Rate is per second.
type Rate struct {
	Messages float64 `json:"messages"`
	Bytes    float64 `json:"bytes"`
}

// LimitDrops is what the limits of a backlog have cost, a part of what was given up.
type LimitDrops struct {
	Messages uint64     `json:"messages"`
	Bytes    uint64     `json:"bytes"`
	Since    *time.Time `json:"since,omitempty"` // the first time
}
