package admin

import (
	"context"
	"fmt"
	"net/http"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

// Paths of external brokers and their rules.
const (
	PathBrokers    = "/v1/brokers"
	PathBrokerRule = "/v1/broker-rules/{name}"
)

// Broker is an external AMQP 1.0 broker, without its secrets.
type Broker struct {
	Name           string   `json:"name" doc:"The broker's name."`
	URLs           []string `json:"urls" doc:"The URLs of its nodes."`
	Site           string   `json:"site" doc:"This cluster's name at the hub, if the broker is a Posthouse hub."`
	Hostname       string   `json:"hostname,omitempty" doc:"The hostname in the open frame, which selects a virtual host."`
	User           string   `json:"user,omitempty" doc:"The user that logs in."`
	HasCA          bool     `json:"hasCA" doc:"The broker is verified with a custom CA, not the system's roots."`
	HasCertificate bool     `json:"hasCertificate" doc:"Posthouse presents a client certificate."`
}

// BrokerList lists the external brokers and the broker rules.
type BrokerList struct {
	Brokers     []Broker           `json:"brokers" doc:"The brokers, by name."`
	Rules       []BrokerRuleStatus `json:"rules" doc:"The rules, by name."`
	Unreachable []Unreachable      `json:"unreachable,omitempty" doc:"Nodes whose bridges are missing from the list."`
}

// BrokerRuleStatus is a broker rule, together with the state of its bridges. A broker rule moves messages between a Posthouse
// address and an external broker, and a bridge runs one direction of the rule.
type BrokerRuleStatus struct {
	model.BrokerRule
	Bridges []Bridge `json:"bridges" doc:"One bridge per direction, or more while the rule moves to another node."`
}

// Problem describes why the rule does not move messages. It returns "" if the rule is working, or merely has no consumers.
func (r *BrokerRuleStatus) Problem() string {
	subject := fmt.Sprintf("the rule %q of broker %q", r.Name, r.Broker)
	if r.Disabled {
		// Ignore the rule's bridges, which may still be stopping.
		return subject + " is disabled"
	}
	for _, b := range r.Bridges {
		switch {
		case b.State == "active" || b.State == "no-consumers":
		case b.LastError == "":
			return fmt.Sprintf("%s is %s", subject, b.State)
		default:
			return fmt.Sprintf("%s is %s (last error: %s)", subject, b.State, b.LastError)
		}
	}
	return ""
}

// Values of Bridge.State for a bridge that no node reports as running.
const (
	BridgeUnassigned = "unassigned" // no reachable node runs the bridge
	BridgeDisabled   = "disabled"   // the rule is disabled
)

// ReasonBroker is the BlockedReason.Reason of a subscription whose broker rule does not move messages.
const ReasonBroker = "broker"

// Bridge is one direction of a broker rule, at the node that runs the rule. The counters restart from zero when the rule moves to
// another node.
type Bridge struct {
	Direction model.BrokerMode `json:"direction" enum:"out,in" doc:"To the broker, or from it."`
	State     string           `json:"state" enum:"connecting,active,no-consumers,blocked,down,unassigned,disabled" doc:"Its condition."`
	Since     time.Time        `json:"since,omitzero" doc:"When it entered the state."`
	Node      string           `json:"node,omitempty" doc:"The node that runs it."`
	URL       string           `json:"url,omitempty" doc:"The broker's URL that it is connected to."`

	LastError     string    `json:"lastError,omitempty" doc:"The last failure, which may have been resolved."`
	LastErrorTime time.Time `json:"lastErrorTime,omitzero" doc:"When that happened."`

	Unsettled int    `json:"unsettled" doc:"Messages that wait for an outcome."`
	Accepted  uint64 `json:"accepted" doc:"Messages that were forwarded and accepted."`
	Discarded uint64 `json:"discarded" doc:"Accepted messages of a forwarding rule that had no subscriber at the receiving side."`
	Refused   uint64 `json:"refused" doc:"Messages that were not accepted. A retried message counts each time."`
	Looped    uint64 `json:"looped" doc:"Messages that were not forwarded, because they had passed the address before."`
	Rate      Rate   `json:"rate" doc:"Accepted messages during the last seconds."`

	Notes []string `json:"notes,omitempty" doc:"Warnings, such as that a forwarding rule's backlog is new, was taken over, or has other limits."`
}

// Brokers returns the brokers and the broker rules, with the state of each rule. The call works without a quorum.
func (c *Client) Brokers(ctx context.Context) (BrokerList, error) {
	return call[BrokerList](ctx, c, http.MethodGet, PathBrokers, nil)
}

// UpdateBrokerRuleRequest is the request of Client.UpdateBrokerRule.
type UpdateBrokerRuleRequest struct {
	NameRef
	Disabled *bool `json:"disabled" required:"true" doc:"True disables the rule, and false enables it."`
	DryRun   bool  `json:"-" query:"dry-run" doc:"Report the effect, and change nothing."`
}

// BrokerRuleChange is a broker rule that was added or changed, with the effect of the change.
type BrokerRuleChange struct {
	model.BrokerRule
	DryRun  bool            `json:"dryRun,omitempty" doc:"Nothing was changed."`
	MayDrop []BacklogAtRisk `json:"mayDrop,omitempty" doc:"With mode in: the backlogs that the rule can fill beyond their limits."`

	OnlyHistory string `json:"onlyHistory,omitempty" doc:"With mode in: a history's pattern, if the rule waits with only that."`
}

// WaitsFor explains why the rule will not take messages from the broker yet, or returns "" if the rule does not wait. It covers
// one case: no subscription would get the messages, and only a history (the messages retained for replay) would store them.
func (c *BrokerRuleChange) WaitsFor() string {
	if c.OnlyHistory == "" {
		return ""
	}
	return fmt.Sprintf("the rule %s waits for a subscription or a receiver, because only the history of %s would store its messages; "+
		"to feed that, give the rule discard-unmatched", c.Name, c.OnlyHistory)
}

// BacklogAtRisk is a queue or subscription that a broker rule can overfill. The rule keeps taking messages from the broker while
// another backlog of the same address has room, so this backlog drops messages once it is full.
type BacklogAtRisk struct {
	Name     string `json:"name" doc:"Subscription name."`
	Owner    string `json:"owner" doc:"The subscription's owner."`
	Overflow string `json:"overflow" doc:"The subscription's overflow mode."`
}

// UpdateBrokerRule disables or enables a rule.
func (c *Client) UpdateBrokerRule(ctx context.Context, req UpdateBrokerRuleRequest) (BrokerRuleChange, error) {
	return call[BrokerRuleChange](ctx, c, http.MethodPatch, PathBrokerRule, req)
}
