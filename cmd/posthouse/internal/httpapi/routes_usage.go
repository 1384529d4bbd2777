package httpapi

import (
	"context"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/inspect"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func addUsageRoutes(api *server, a *waypoint.Admin, in *inspect.Service) {
	route(api, "GET "+admin.PathAddresses, auth.Monitor, operation{
		id: "list-addresses", summary: "Search the addresses that are in use, or whose messages had no receiver",
		description: "Addresses whose messages still reach no one come first. A node remembers about 100 unrouted addresses " +
			"for each user, until a day after the last message. If the list is `truncated`, a narrower search finds the rest.",
	}, func(ctx context.Context, req admin.ListAddressesRequest) (admin.AddressList, error) {
		return in.Addresses(ctx, a, req), nil
	})

	route(api, "GET "+admin.PathAddress, auth.Monitor, operation{
		id: "get-address", summary: "Get the publishers, receivers, and unrouted or refused messages of an address",
		description: "Each list has at most 100 entries, but the counts cover all. An unused address has counts of zero.",
	}, func(ctx context.Context, ref admin.AddressRef) (admin.Address, error) {
		return in.Address(ctx, a, ref)
	})

	route(api, "GET "+admin.PathDisk, auth.Monitor, operation{
		id: "get-disk-use", summary: "List the subscriptions, histories and users that use the most disk space", errors: []int{503},
		description: "A replica stores each message once, but the message counts in full for every backlog and user that keeps it.",
	}, func(ctx context.Context, req admin.DiskUseRequest) (admin.DiskUse, error) {
		return in.DiskUse(ctx, a, req)
	})

	ownerRoute(api, "GET "+admin.PathLosses, auth.Monitor, operation{
		id: "list-losses", summary: "List the dropped messages of all subscriptions and queues", errors: []int{503},
		description: "A row has the drops of one subscription with one cause. list-drops has the details.",
	}, a.Losses, waypoint.OwnerView.Losses)

	route(api, "GET "+admin.PathAccounts, auth.Monitor, operation{
		id: "list-accounts", summary: "List how close each user is to a cap or a shared bound",
		description: "It lists the users that have connected to a running node, own a subscription or queue, or have caps " +
			"of their own. get-account has the details.",
	}, func(ctx context.Context, _ struct{}) (admin.AccountList, error) {
		return in.Accounts(ctx, a), nil
	})
}
