package admin

import "time"

// Paths of the policy of addresses. The policy itself is config.Policy, the same as in a file.
const (
	PathPolicy  = "/v1/policy"
	PathExplain = "/v1/policy/explain"
	PathUsers   = "/v1/policy/users"
)

// User is what a user's durable subscriptions take of what the policy allows it.
type User struct {
	Name          string `json:"name"`
	Subscriptions uint64 `json:"subscriptions"`
	MaxBytes      int64  `json:"maxBytes"` // the sum of their limits, which is the most that their backlogs can hold; NoLimit: one has none
	Caps          Caps   `json:"caps"`
}

// Caps are those of a user. What is missing has no end.
type Caps struct {
	MaxSubscriptions int64 `json:"maxSubscriptions,omitempty"`
	MaxBytes         int64 `json:"maxBytes,omitempty"`
}

// PolicyChange is what a new policy changes (PUT).
type PolicyChange struct {
	Version     string             `json:"version"`          // in force now
	DryRun      bool               `json:"dryRun,omitempty"` // nothing has been changed
	Differences []PolicyDifference `json:"differences"`
	// Subscriptions that get other limits, within seconds.
	Subscriptions []LimitsChange `json:"subscriptions"`
	// DisabledQueues are the addresses that are no longer kept, and Waiting the subscriptions whose messages wait for dead letters that go elsewhere.
	DisabledQueues []DisabledQueue    `json:"unkept,omitempty"`
	DeadLetters    []DeadLetterChange `json:"waiting,omitempty"`
}

// DisabledQueue is an address that the policy no longer keeps. Its receivers' links end. Its backlog takes nothing more, and nobody gets it, until the address is kept again
// or somebody removes it; without one the subscription goes by itself.
type DisabledQueue struct {
	Address   string `json:"address"`
	Messages  uint64 `json:"messages"`
	Bytes     uint64 `json:"bytes"`
	Consumers uint64 `json:"receivers"`
	Error     string `json:"error,omitempty"` // why these are not known
}

// DeadLetterChange is a subscription with messages that the dead letters could not take yet, and that now go elsewhere.
type DeadLetterChange struct {
	Name     string `json:"name"`
	Owner    string `json:"owner"`
	Address  string `json:"address"`
	Messages uint64 `json:"messages"`
	From     string `json:"from"`
	To       string `json:"to,omitempty"`      // empty: nowhere, they are given up
	Expired  bool   `json:"expired,omitempty"` // only those of them that have expired
}

// PolicyDifference is what changes in one rule.
type PolicyDifference struct {
	Pattern string        `json:"pattern,omitempty"` // empty: the default
	Change  string        `json:"rule"`              // added, removed or changed
	Fields  []FieldChange `json:"fields"`
	// OfUsers: it is what User may take, or, if that is empty, whoever has no rule.
	UserRule bool   `json:"ofUsers,omitempty"`
	User     string `json:"user,omitempty"`
}

// FieldChange is a field that says something else; empty: nothing.
type FieldChange struct {
	Name string `json:"name"`
	From string `json:"from,omitempty"`
	To   string `json:"to,omitempty"`
}

// LimitsChange is a subscription that gets other limits.
type LimitsChange struct {
	Name    string        `json:"name"`
	Owner   string        `json:"owner"`
	Address string        `json:"address"`
	Limits  []FieldChange `json:"limits"`
	Expires bool          `json:"ends,omitempty"`  // it is removed at once: nobody was attached for longer than it may now be
	Drops   uint64        `json:"givesUp"`         // messages of its backlog, at once
	Error   string        `json:"error,omitempty"` // why that is not known
}

// Explanation is how an address is treated, and why.
type Explanation struct {
	Address string `json:"address"`
	Version string `json:"version,omitempty"`
	// StaleSince is since when the node that was asked has been cut off from the cluster: this is what it goes by, and may be old. Missing: it is in force everywhere.
	StaleSince *time.Time `json:"unconfirmed,omitempty"`
	// Rule is the pattern of the rule that counts, empty if none matches; Others match, too, and are less specific.
	Rule     string           `json:"rule,omitempty"`
	Shadowed []string         `json:"others,omitempty"`
	Fields   []ExplainedField `json:"fields"`
	// Limits of a subscription that names none; missing if there can be none.
	Limits *Limits `json:"limits,omitempty"`
	// QueueLimits are those of what is kept of the address for all receivers; missing if nothing is.
	QueueLimits *Limits `json:"kept,omitempty"`
}

// ExplainedField is a field and where what it says comes from: rule, default or built in.
type ExplainedField struct {
	Name   string `json:"name"`
	Value  string `json:"value"`
	Source string `json:"from"`
}
