package inspect

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// accountTable sums up the resource usage of each user, by user name.
type accountTable map[string]admin.AccountSummary

func (t accountTable) add(parts ...admin.AccountSummary) {
	for _, part := range parts {
		sum := t[part.Name]
		sum.Name = part.Name
		sum.Connections += part.Connections
		sum.Links += part.Links
		sum.Subscriptions += part.Subscriptions
		sum.Consider(part.Fullest)
		t[part.Name] = sum
	}
}

func (t accountTable) fullestFirst() []admin.AccountSummary {
	rows := slices.AppendSeq([]admin.AccountSummary{}, maps.Values(t))
	slices.SortFunc(rows, func(a, b admin.AccountSummary) int {
		return cmp.Or(cmp.Compare(b.Fullest.Fraction(), a.Fullest.Fraction()), cmp.Compare(a.Name, b.Name))
	})
	return rows
}

// Accounts summarizes each user's resource usage in the cluster and at the nodes.
func (s *Service) Accounts(ctx context.Context, cluster *waypoint.Admin) (list admin.AccountList) {
	table := accountTable{}
	awaitOwners := readCluster(ctx, cluster.Accounts)
	list.Unreachable = callAll(ctx, s, opLocalAccounts, none{}, func(node boundedList[admin.AccountSummary]) {
		list.Truncated = list.Truncated || node.Truncated
		table.add(node.Rows...)
	})
	var owners []admin.AccountSummary
	owners, list.ClusterError = awaitOwners()
	table.add(owners...)
	list.Accounts = table.fullestFirst()
	return list
}

func (s *Service) localAccounts(context.Context, none) (boundedList[admin.AccountSummary], error) {
	table := accountTable{}
	for _, u := range s.router.Usage() {
		if strings.HasPrefix(u.User, "$") {
			continue // skip the node's internal users, such as those of broker rules
		}
		part := admin.AccountSummary{Name: u.User, Fullest: s.usageView(u)}
		switch u.Resource {
		case account.Connections.Resource():
			part.Connections = u.Held
		case account.Links.Resource():
			part.Links = u.Held
		}
		table.add(part)
	}
	return boundList(table.fullestFirst()), nil
}
