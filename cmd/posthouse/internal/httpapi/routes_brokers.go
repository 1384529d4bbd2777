package httpapi

import (
	"github.com/posthouse/posthouse/cmd/posthouse/internal/inspect"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func addBrokerRoutes(api *server, a *waypoint.Admin, in *inspect.Service) {
	route(api, "GET "+admin.PathBrokers, auth.Monitor, operation{
		id: "list-brokers", summary: "List the external brokers, their rules and the state of each",
		description: "Any cluster member responds, also without a quorum.",
	}, withoutRequest(in.Brokers))

	route(api, "PATCH "+admin.PathBrokerRule, auth.Administrator, operation{
		id: "update-broker-rule", summary: "Disable or enable a broker rule", errors: []int{404, 503},
		description: "A disabled rule does not connect, and its address behaves as if the broker were down. A restore or a recovery " +
			"disables all rules.",
	}, a.UpdateBrokerRule)
}
