package inspect

import (
	"cmp"
	"context"
	"slices"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Address returns an address's publishers and receivers, and the messages to the address that were refused or found no receiver
// (unrouted), from all nodes.
func (s *Service) Address(ctx context.Context, cluster *waypoint.Admin, ref admin.AddressRef) (out admin.Address, err error) {
	address := router.ListedAddress(model.CanonicalQueue(ref.Address))
	if address == "" {
		return out, admin.Errorf(admin.ErrInvalid, "address is required")
	}
	out.Address = address
	awaitSubscriptions := readCluster(ctx, cluster.Summaries)
	out.Unreachable = callAll(ctx, s, opLocalAddress, address, func(node admin.Address) {
		addCounts(&out.AddressSummary, node.AddressSummary)
		out.PublisherLinks = firstRows(append(out.PublisherLinks, node.PublisherLinks...), compareLinks)
		out.SubscriberLinks = firstRows(append(out.SubscriberLinks, node.SubscriberLinks...), compareLinks)
		out.UnroutedFrom = firstRows(append(out.UnroutedFrom, node.UnroutedFrom...), compareSources)
		out.Refusals = firstRows(append(out.Refusals, node.Refusals...), compareRefusals)
	})

	var subscriptions []admin.SubscriptionSummary
	subscriptions, out.ClusterError = awaitSubscriptions()
	receives := s.receiversOf(address)
	for _, sub := range subscriptions {
		if receives(sub.Address) {
			addCounts(&out.AddressSummary, admin.AddressSummary{Queue: sub.Queue, Subscriptions: 1})
			out.Backlogs = append(out.Backlogs, sub)
		}
	}
	out.Backlogs = firstRows(out.Backlogs, func(a, b admin.SubscriptionSummary) int {
		return cmp.Or(trueFirst(a.Queue, b.Queue), cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID))
	})
	out.Truncated = hasTruncatedLists(&out)
	return out, nil
}

func hasTruncatedLists(a *admin.Address) bool {
	var unrouted uint64
	for _, source := range a.UnroutedFrom {
		unrouted += source.Messages
	}
	lacksLinks := len(a.PublisherLinks) < a.Publishers || len(a.SubscriberLinks) < a.Subscribers
	return lacksLinks || len(a.Backlogs) < a.Subscriptions || unrouted < a.Unrouted
}

// receiversOf returns a function that reports whether a subscriber of source (an address or pattern) counts as a receiver of
// address. If address is itself a pattern, only the subscribers of exactly that pattern count, because nothing is published to a
// pattern.
func (s *Service) receiversOf(address string) func(source string) bool {
	reachesPatterns := !model.IsPattern(address) && s.router.ReachesPatterns(address)
	return func(source string) bool {
		return model.Includes(source, address) || (reachesPatterns && model.Subscribes(source, address))
	}
}

// localAddress returns this node's contribution to the result of Address.
func (s *Service) localAddress(ctx context.Context, address string) (out admin.Address, err error) {
	addLink := func(links []admin.Link, use router.AddressUse) []admin.Link {
		if len(links) == admin.MaxAddressRows {
			return links
		}
		return append(links, s.linkView(new(use.Link())))
	}
	receives := s.receiversOf(address)
	for use := range s.router.AddressUses {
		switch {
		case use.Publisher() && use.Address == address:
			out.Publishers++
			out.PublisherLinks = addLink(out.PublisherLinks, use)
		case !use.Publisher() && receives(use.Address):
			out.Subscribers++
			out.SubscriberLinks = addLink(out.SubscriberLinks, use)
		}
	}
	for _, entry := range s.router.Unrouted() {
		if entry.Address != address {
			continue
		}
		addCounts(&out.AddressSummary, admin.AddressSummary{Unrouted: entry.Messages, LastUnrouted: entry.Last.UTC()})
		out.UnroutedFrom = append(out.UnroutedFrom, s.sourceView(entry))
	}
	out.PublisherLinks = boundList(out.PublisherLinks).Rows
	out.SubscriberLinks = boundList(out.SubscriberLinks).Rows
	out.UnroutedFrom = firstRows(out.UnroutedFrom, compareSources)
	out.Refusals, err = s.localRefusals(ctx, address)
	return out, err
}

// Refusals returns all nodes' records of refused publishes to the addresses that source matches, most recent first. It implements
// waypoint.NodeView.
func (s *Service) Refusals(ctx context.Context, source string) (all []admin.Refusal) {
	callAll(ctx, s, opLocalRefusals, source, func(node []admin.Refusal) { all = firstRows(append(all, node...), compareRefusals) })
	return all
}

// localRefusals lists the messages that this node has refused, and that a receiver of source would otherwise have received.
// source may be a pattern.
func (s *Service) localRefusals(_ context.Context, source string) (rows []admin.Refusal, _ error) {
	for _, entry := range s.router.Refused() {
		// entry.Address is empty if the refused message had no valid address, which can happen on a link without a target (an
		// anonymous link).
		if entry.Address != "" && s.receiversOf(entry.Address)(source) {
			rows = append(rows, admin.Refusal{UnroutedSource: s.sourceView(entry), Address: entry.Address, Error: truncate(entry.Reason)})
		}
	}
	return firstRows(rows, compareRefusals), nil
}

func (s *Service) sourceView(entry router.DiscardEntry) admin.UnroutedSource {
	return admin.UnroutedSource{
		Node: s.name, User: entry.User, ContainerID: truncate(entry.ContainerID),
		Messages: entry.Messages, First: entry.First.UTC(), Last: entry.Last.UTC(),
	}
}

// firstRows sorts rows, and returns as many as an admin.Address may list.
func firstRows[Row any](rows []Row, compare func(a, b Row) int) []Row {
	slices.SortStableFunc(rows, compare)
	return rows[:min(len(rows), admin.MaxAddressRows)]
}

func compareLinks(a, b admin.Link) int {
	return cmp.Or(a.Since.Compare(b.Since), cmp.Compare(a.Connection, b.Connection))
}

func compareRefusals(a, b admin.Refusal) int { return b.Last.Compare(a.Last) }

func compareSources(a, b admin.UnroutedSource) int {
	return cmp.Or(cmp.Compare(b.Messages, a.Messages), cmp.Compare(a.User, b.User), cmp.Compare(a.Node, b.Node))
}
