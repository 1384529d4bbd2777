package console

import (
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// addressList is the data of addresses.html.
type addressList struct {
	admin.AddressList
	Pager pager
}

func loadAddresses(r *request) (any, error) {
	offset, err := parseNumber("offset", r.Query("offset"))
	if err != nil {
		return nil, err
	}
	list, err := r.api.Addresses(r.ctx, admin.ListAddressesRequest{
		Text: r.Query("q"), Unrouted: r.Query("unrouted") != "", Offset: offset, Limit: pageSize,
	})
	return addressList{list, r.pager(offset, len(list.Rows), list.Matches)}, err
}

// addressPage is the data of address.html.
type addressPage struct {
	Usage     admin.Address
	Pattern   bool
	Temporary bool
	Rules     []brokerRule
}

func loadAddress(r *request) (any, error) {
	var p addressPage
	var brokers admin.BrokerList
	var err error
	concurrently(
		func() { p.Usage, err = r.api.Address(r.ctx, admin.AddressRef{Address: r.Query("name")}) },
		func() { brokers, _ = r.api.Brokers(r.ctx) }, // A node that is not a member cannot list the brokers, and then shows no rules.
	)
	if err != nil {
		return nil, err
	}
	address := p.Usage.Address
	r.Title = address
	p.Pattern = model.IsPattern(address)
	p.Temporary = strings.HasPrefix(address, "_temp/")
	p.Rules = slices.DeleteFunc(brokerRules(brokers), func(rule brokerRule) bool { return !model.Subscribes(rule.Address, address) })
	return p, nil
}
