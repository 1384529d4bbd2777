package inspect

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// No node has a list of all addresses, so Service.Addresses merges partial lists. Each node derives a list from its links and
// from its log of unrouted messages (messages that found no receiver). The cluster's subscriptions add further addresses. Each
// node applies the search before truncating its list, so a narrower search finds addresses that a truncated list omits.

// maxMergedAddresses bounds the addresses that one listing takes from the nodes. The second half of this capacity is reserved for
// addresses with unrouted messages, so that a user with many links cannot crowd those addresses out.
const maxMergedAddresses = 50_000

// addressTable sums up the counts of each address.
type addressTable map[string]admin.AddressSummary

func (t addressTable) add(part admin.AddressSummary) {
	addCounts(&part, t[part.Address])
	t[part.Address] = part
}

func (t addressTable) hasRoomFor(part admin.AddressSummary) bool {
	if _, known := t[part.Address]; known {
		return true
	}
	if part.Unrouted > 0 {
		return len(t) < maxMergedAddresses
	}
	return len(t) < maxMergedAddresses/2
}

func addCounts(sum *admin.AddressSummary, part admin.AddressSummary) {
	sum.Queue = sum.Queue || part.Queue
	sum.Publishers += part.Publishers
	sum.Subscribers += part.Subscribers
	sum.Subscriptions += part.Subscriptions
	sum.Unrouted += part.Unrouted
	if part.LastUnrouted.After(sum.LastUnrouted) {
		sum.LastUnrouted = part.LastUnrouted
	}
}

// addressSearch is the request of opLocalAddresses. An address matches if it contains all of the lower-case words.
type addressSearch []string

func (words addressSearch) matches(address string) bool {
	address = strings.ToLower(address)
	return !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(address, word) })
}

// Addresses returns a page of the addresses in use.
func (s *Service) Addresses(ctx context.Context, cluster *waypoint.Admin, req admin.ListAddressesRequest) (list admin.AddressList) {
	search := addressSearch(strings.Fields(strings.ToLower(req.Text)))
	table := addressTable{}
	awaitSubscriptions := readCluster(ctx, cluster.Summaries)
	list.Unreachable = callAll(ctx, s, opLocalAddresses, search, func(node boundedList[admin.AddressSummary]) {
		list.Truncated = list.Truncated || node.Truncated
		for _, row := range node.Rows {
			if table.hasRoomFor(row) {
				table.add(row)
			} else {
				list.Truncated = true
			}
		}
	})
	var subscriptions []admin.SubscriptionSummary
	subscriptions, list.ClusterError = awaitSubscriptions()
	for _, sub := range subscriptions {
		for address := range model.Elements(sub.Address) {
			table.add(admin.AddressSummary{Address: address, Queue: sub.Queue, Subscriptions: 1})
		}
	}

	rows := []admin.AddressSummary{}
	for address, row := range table {
		if search.matches(address) && (row.Unrouted > 0 || !req.Unrouted) {
			rows = append(rows, row)
		}
	}
	s.addPatternReceivers(rows, table)
	slices.SortFunc(rows, func(a, b admin.AddressSummary) int {
		return cmp.Or(trueFirst(a.ReachesNoOne(), b.ReachesNoOne()), mostUnroutedFirst(a, b))
	})
	list.Matches = len(rows)
	rows = rows[min(req.Offset, uint64(len(rows))):]
	list.Rows = rows[:min(cmp.Or(req.Limit, 50), uint64(len(rows)))]
	return list
}

// addPatternReceivers adds to each row the subscribers and subscriptions of the patterns in table that match the row's address.
func (s *Service) addPatternReceivers(rows []admin.AddressSummary, table addressTable) {
	var patterns model.PatternMap[admin.AddressSummary]
	for address, row := range table {
		if model.IsPattern(address) {
			patterns.Set(address, row)
		}
	}
	for i := range rows {
		row := &rows[i]
		receives := s.receiversOf(row.Address)
		patterns.Each(row.Address, func(pattern admin.AddressSummary) bool {
			if pattern.Address != row.Address && receives(pattern.Address) {
				row.Subscribers += pattern.Subscribers
				row.Subscriptions += pattern.Subscriptions
			}
			return true
		})
	}
}

// localAddresses returns this node's addresses that match the search, followed by its remaining wildcard patterns. The caller
// needs every pattern to count receivers: a subscriber of orders.* here also receives orders.eu, which another node may report.
func (s *Service) localAddresses(_ context.Context, search addressSearch) (boundedList[admin.AddressSummary], error) {
	table := addressTable{}
	for use := range s.router.AddressUses {
		if use.Publisher() {
			table.add(admin.AddressSummary{Address: use.Address, Publishers: 1})
			continue
		}
		for address := range model.Elements(use.Address) {
			table.add(admin.AddressSummary{Address: address, Subscribers: 1})
		}
	}
	for _, entry := range s.router.Unrouted() {
		table.add(admin.AddressSummary{Address: entry.Address, Unrouted: entry.Messages, LastUnrouted: entry.Last.UTC()})
	}
	var matches, patterns []admin.AddressSummary
	for _, row := range slices.SortedFunc(maps.Values(table), mostUnroutedFirst) {
		// Apply truncate, which hides the secret end of a temporary address, before matching. Otherwise a caller could guess the
		// hidden part with repeated searches.
		row.Address = truncate(row.Address)
		if search.matches(row.Address) {
			matches = append(matches, row)
		} else if model.IsPattern(row.Address) {
			patterns = append(patterns, row)
		}
	}
	return boundList(append(matches, patterns...)), nil
}

func mostUnroutedFirst(a, b admin.AddressSummary) int {
	return cmp.Or(cmp.Compare(b.Unrouted, a.Unrouted), cmp.Compare(a.Address, b.Address))
}

func trueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}
