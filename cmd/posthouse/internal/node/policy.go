package node

import (
	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/waypoint/model"
)

// policy is what the configuration says of addresses. A new cluster begins with it.
func policy(c *config.Config) model.Policy {
	return model.Policy{Default: model.Rule{Defaults: c.Subscriptions.Default, Caps: c.Subscriptions.Max}.WithoutBuiltinLimits(), Rules: c.Policies}
}
