package admin

// LimitsPreview answers a change of limits with `dry-run=true`: what it would do.
type LimitsPreview struct {
	Name    string            `json:"name"`
	Before  Limits            `json:"before"`
	After   Limits            `json:"after"`
	Expires bool              `json:"ends,omitempty"` // the subscription is removed at once: nobody has been attached for expiresAfter
	Drops   map[string]Amount `json:"givesUp"`        // at once, by the limit's name, or another cause
}

// Amount is a part of a backlog.
type Amount struct {
	Messages uint64 `json:"messages"`
	Bytes    uint64 `json:"bytes"`
}
