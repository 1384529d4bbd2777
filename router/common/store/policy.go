package store

import (
	"strings"

	"github.com/posthouse/posthouse/router/common/model"
)

// PolicyView answers the router's questions about an address from a policy alone. A waypoint's store builds on it, and an
// edge router uses it with the policy that its interior router has sent. The methods are documented in Store.
type PolicyView struct{ *model.Policy }

// Unrouted implements Store.Unrouted.
func (p PolicyView) Unrouted(address string) Unrouted {
	chosen := p.For(address).Unrouted
	isExchangeDefault := chosen == "" && strings.HasPrefix(address, model.ExchangePrefix) // as at RabbitMQ
	if chosen == model.UnroutedRelease || isExchangeDefault {
		return UnroutedRelease
	}
	return UnroutedAccept
}

// EndToEnd implements Store.EndToEnd.
func (p PolicyView) EndToEnd(address string) bool {
	return p.For(address).Settlement == model.SettlementEndToEnd
}

// RejectsInOutage implements Store.RejectsInOutage.
func (p PolicyView) RejectsInOutage(address string) bool {
	return p.For(address).Outage == model.OutageReject
}

// Distribution implements Store.Distribution, except that it does not know auto-created queues.
func (p PolicyView) Distribution(address string) Distribution {
	switch rule := p.For(address); {
	case model.IsPattern(address): // the rule is about the addresses that it matches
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

// RejectsIsolated reports whether a disconnected edge rejects publishes to address instead of delivering them to its own clients.
func (p PolicyView) RejectsIsolated(address string) bool {
	return p.For(address).Isolated == model.IsolatedRefuse
}
