package store

import (
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/model"
)

// PolicyView implements the Store methods that need only a policy. A waypoint's store builds on PolicyView, and an edge router
// uses PolicyView with the policy from its interior router. The methods are documented in Store.
type PolicyView struct{ *model.Policy }

// Unrouted implements Store.Unrouted.
func (p PolicyView) Unrouted(address string) Unrouted {
	rule := p.For(address)
	// By default, an exchange releases a message that has no subscriber, as in RabbitMQ.
	isExchangeDefault := rule.Unrouted == "" && strings.HasPrefix(address, model.ExchangePrefix)
	switch {
	case rule.Unrouted == model.UnroutedRelease || isExchangeDefault:
		return UnroutedRelease
	case rule.Unrouted != "" || rule.Type != "" || p.setsDistribution(rule):
		return UnroutedAccept
	}
	return UnroutedRejectDurable
}

// setsDistribution reports whether a result of Policy.For has a distribution of its own. One that is inherited from the default
// rule applies to misspelled addresses too, and so does not show that an address is a topic.
func (p PolicyView) setsDistribution(rule *model.Rule) bool {
	if rule.Distribution != p.Default.Distribution {
		return true
	}
	isWritten := func(r model.Rule) bool { return r.Pattern == rule.Pattern && r.Distribution != "" }
	return rule.Distribution != "" && slices.ContainsFunc(p.Rules, isWritten)
}

// EndToEnd implements Store.EndToEnd.
func (p PolicyView) EndToEnd(address string) bool {
	return p.For(address).Settlement == model.SettlementEndToEnd
}

// RejectsInOutage implements Store.RejectsInOutage.
func (p PolicyView) RejectsInOutage(address string) bool {
	return p.For(address).Outage == model.OutageReject
}

// Distribution implements Store.Distribution, but does not know about auto-created queues.
func (p PolicyView) Distribution(address string) Distribution {
	switch rule := p.For(address); {
	case model.IsPattern(address):
		// A pattern is always Multicast, because a rule's distribution applies to the matching addresses, and not to the pattern
		// itself.
	case rule.IsQueue():
		return Queue
	case rule.Distribution == model.Closest:
		return Closest
	case rule.Distribution == model.Balanced:
		return Balanced
	}
	return Multicast
}

// Deduplication implements Store.Deduplication.
func (p PolicyView) Deduplication(address string) Deduplication {
	rule := p.For(address)
	return Deduplication{All: rule.Deduplicate == model.DeduplicateContainer, Window: rule.DedupWindow()}
}

// RejectsIsolated reports whether a disconnected edge rejects publishes to address, instead of delivering the messages to local
// clients.
func (p PolicyView) RejectsIsolated(address string) bool {
	return p.For(address).Isolated == model.IsolatedRefuse
}
