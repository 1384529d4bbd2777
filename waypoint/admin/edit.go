package admin

import (
	"context"
	"net/http"
)

// EditSubscriptionRequest is the request of Client.EditSubscription. A nil field leaves that part of the subscription unchanged.
type EditSubscriptionRequest struct {
	SubscriptionRef
	Address         *string  `json:"address,omitempty" doc:"Replaces all addresses: an address, a pattern, or a comma-separated list of them."`
	AddAddresses    []string `json:"addAddresses,omitempty" doc:"Addresses or patterns to add."`
	RemoveAddresses []string `json:"removeAddresses,omitempty" doc:"Addresses or patterns to remove. The subscription must have them."`
	Selector        *string  `json:"selector,omitempty" doc:"The new JMS selector. An empty one selects all messages."`
	Shared          *bool    `json:"shared,omitempty" doc:"Let several consumers share the messages. This cannot be undone."`
	NewOwner        string   `json:"newOwner,omitempty" doc:"Hand it over to this user. It must have no consumer. Not with other changes."`
	DryRun          bool     `json:"-" query:"dry-run" doc:"Report the changes, and make none."`
}

// SubscriptionEdit is the result of Client.EditSubscription.
type SubscriptionEdit struct {
	Name    string        `json:"name" doc:"Subscription name."`
	DryRun  bool          `json:"dryRun,omitempty" doc:"Nothing was changed."`
	Changes []FieldChange `json:"changes,omitempty" doc:"Absent if the subscription already was as requested."`
	Warning string        `json:"warning,omitempty" doc:"Consequences for order, access to the backlog, or consumers at restricted routers."`

	BrokerRules []BrokerRuleChange `json:"brokerRules,omitempty" doc:"The rules that fill a new address, and can make a backlog drop messages."`
}

// EditSubscription changes the addresses, the selector or the owner of a durable subscription, or makes it shared. The
// subscription keeps its backlog and its consumers. The change applies to every message that is published after the call returns.
// After [ErrUnavailable], the change may still take effect.
func (c *Client) EditSubscription(ctx context.Context, req EditSubscriptionRequest) (SubscriptionEdit, error) {
	return call[SubscriptionEdit](ctx, c, http.MethodPost, PathSubscription+"/edit", req)
}
