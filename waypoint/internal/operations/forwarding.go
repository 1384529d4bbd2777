package operations

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A forwarding rule moves messages between this cluster (the site) and another Posthouse cluster (the hub). The messages wait in
// a subscription at the sending cluster, which is called the rule's backlog. So the backlog is at the site for an outbound rule,
// and at the hub for an inbound rule. This file prepares that subscription, and refuses configuration changes after which the
// rule could no longer consume from it.

// splitFeed splits an outbound forwarding rule in two: the request to create the rule's backlog, which it returns, and the rule
// itself, which it changes to consume from that backlog. The result is nil for other rules, and for a rule that already names a
// subscription.
func splitFeed(rule *model.BrokerRule) *admin.CreateSubscriptionRequest {
	if !rule.Forward || rule.Mode != model.BrokerOut || rule.Subscription != "" {
		return nil
	}
	rule.Subscription = rule.Name
	rule.Owner = cmp.Or(rule.Owner, model.BridgeUser)
	feed := &admin.CreateSubscriptionRequest{Name: rule.Name, Owner: rule.Owner, Address: rule.Address, Limits: rule.Limits}
	// The subscription never expires, and keeps no dropped messages. The rule's link requests the same two limits, but attaches
	// only once the hub has been reached, so set them at creation too.
	feed.Limits.ExpiresAfterMS = model.Unlimited
	feed.Limits.KeepDroppedMS = model.Off
	// The limits now belong to the subscription, so clear them in the rule. The exceptions are a finite expires-after and the
	// keep-dropped limits, which cannot take effect because of the two lines above. If the operator has set any of them, leave
	// them in the rule, so that validation refuses the rule instead of silently ignoring them.
	rule.Limits = model.Limits{
		ExpiresAfterMS: model.Bound(rule.Limits.ExpiresAfterMS),
		KeepDroppedMS:  rule.Limits.KeepDroppedMS, KeepDroppedBytes: rule.Limits.KeepDroppedBytes,
	}
	return feed
}

// defaultSite returns the default of model.Broker.Site, which is the name of the cluster's only member. The result is "" if there
// are several members, or if other sites probably use the same name.
func defaultSite(members []string) string {
	if len(members) != 1 {
		return ""
	}
	name := members[0]
	// These names are the defaults of the configuration, the Compose file and the Helm chart.
	if name == "posthouse" || name == "a" || strings.HasSuffix(name, "-0") {
		return ""
	}
	return name
}

// checkSiteChange refuses to change Broker.Site from b.Site to site while a rule of that broker has a backlog at the hub under
// the default name, which includes b.Site. name is the broker's name, and b is the broker before the change.
func checkSiteChange(rules []model.BrokerRule, name string, b *model.Broker, site string) error {
	i := slices.IndexFunc(rules, func(r model.BrokerRule) bool { return r.Broker == name && r.BrokerSubscription == r.DefaultBacklog(b) })
	if i < 0 || site == b.Site {
		return nil
	}
	return admin.Errorf(admin.ErrConflict, "site: cannot change from %q to %q, because the rule %q has its backlog at the hub under "+
		"the old name; remove the rule with `posthouse delete broker-rule` first", b.Site, site, rules[i].Name)
}

// withoutGeneratedName returns a rule as an exported manifest lists it, without the default name of the backlog at the hub. That
// name includes this site's name, so another site that applied the manifest would consume this site's messages.
func withoutGeneratedName(rule model.BrokerRule, s *auth.State) *model.BrokerRule {
	if broker := s.Brokers[rule.Broker]; broker != nil && rule.BrokerSubscription == rule.DefaultBacklog(broker) {
		rule.BrokerSubscription = ""
	}
	return &rule
}

// loginOf returns the user name with which this site logs in to the hub b.
func loginOf(b *model.Broker) string {
	if b.User != "" {
		return b.User
	}
	if config, err := b.TLS(); err == nil && len(config.Certificates) > 0 && config.Certificates[0].Leaf != nil {
		return config.Certificates[0].Leaf.Subject.CommonName
	}
	return "anonymous"
}

// checkLoginChange refuses to change a broker's login while the old user owns a rule's backlog at that broker.
func checkLoginChange(rules []model.BrokerRule, broker, from, to string) error {
	i := slices.IndexFunc(rules, func(r model.BrokerRule) bool { return r.Broker == broker && r.BrokerSubscription != "" })
	if i < 0 || from == to {
		return nil
	}
	return admin.Errorf(admin.ErrConflict, "user: cannot change from %q to %q, because the backlog of the rule %q would stay with the "+
		"old user at the hub; add a second broker and rule for the new user, or remove the rule with `posthouse delete broker-rule` first",
		from, to, rules[i].Name)
}

// hasSameBacklog reports whether a changed rule still consumes from the same subscription.
func hasSameBacklog(old, rule *model.BrokerRule) bool {
	if old.Mode == model.BrokerIn {
		return old.Broker == rule.Broker && old.BrokerSubscription == rule.BrokerSubscription
	}
	return rule.IsFedBy(old.Owner, old.Subscription)
}

// checkPatternChange refuses to change the pattern of a backlog at the hub, because the hub would then refuse the rule's link.
func checkPatternChange(old, rule *model.BrokerRule) error {
	if old.BrokerSubscription == "" || !hasSameBacklog(old, rule) || old.BrokerAddress == rule.BrokerAddress {
		return nil
	}
	return fmt.Errorf("address: cannot change from %q to %q at the hub without losing the backlog %q; give the rule a new name, "+
		"or another broker-subscription", old.BrokerAddress, rule.BrokerAddress, old.BrokerSubscription)
}

// abandonedBacklog describes what happens to a backlog that a forwarding rule no longer consumes.
func abandonedBacklog(rule *model.BrokerRule) string {
	return fmt.Sprintf("the subscription %s at the sending side keeps filling until it is removed", rule.Backlog())
}
