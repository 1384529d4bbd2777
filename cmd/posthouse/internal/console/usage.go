package console

import (
	"slices"
	"strings"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// The usage pages do not reload periodically, because each load makes the meta group's leader list subscriptions.

// usageList is the data of usage.html.
type usageList struct {
	admin.AccountList
	Pager pager
}

func loadUsage(r *request) (any, error) {
	offset, err := parseNumber("offset", r.Query("offset"))
	if err != nil {
		return nil, err
	}
	list, err := r.api.Accounts(r.ctx)
	search := strings.ToLower(strings.TrimSpace(r.Query("q")))
	matches := slices.DeleteFunc(list.Accounts, func(a admin.AccountSummary) bool {
		return !strings.Contains(strings.ToLower(a.Name), search)
	})
	rest := matches[min(offset, uint64(len(matches))):]
	list.Accounts = rest[:min(pageSize, len(rest))]
	return usageList{list, r.pager(offset, len(list.Accounts), len(matches))}, err
}

// accountPage is the data of account.html.
type accountPage struct {
	admin.Account
	ByNode map[string][]admin.ResourceUsage // usage by node name; the key "" holds the cluster-wide resources
}

func loadAccount(r *request) (any, error) {
	name := r.Query("name")
	if name == "" {
		return nil, admin.Errorf(admin.ErrInvalid, "name is required; choose a user on the page Usage")
	}
	if err := r.checkQuorum(); err != nil {
		return nil, err
	}
	r.Title = "Usage of " + name
	account, err := r.api.Account(r.ctx, admin.NameRef{Name: name})
	p := accountPage{Account: account, ByNode: map[string][]admin.ResourceUsage{}}
	for _, u := range account.Usage {
		p.ByNode[u.Node] = append(p.ByNode[u.Node], u)
	}
	return p, err
}

func loadDiskUse(r *request) (any, error) {
	if err := r.checkQuorum(); err != nil {
		return nil, err
	}
	return r.api.DiskUse(r.ctx, admin.DiskUseRequest{Limit: pageSize})
}
