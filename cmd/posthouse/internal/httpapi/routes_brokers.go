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

	route(api, "POST "+admin.PathBrokers, auth.Administrator, operation{
		id: "create-broker", summary: "Add an external broker", errors: []int{409, 429, 503},
	}, a.CreateBroker)

	route(api, "PATCH "+admin.PathBroker, auth.Administrator, operation{
		id: "update-broker", summary: "Change the URLs or credentials of an external broker", errors: []int{404, 503},
		description: "Its rules reconnect.",
	}, a.UpdateBroker)

	route(api, "DELETE "+admin.PathBroker, auth.Administrator, operation{
		id: "delete-broker", summary: "Remove an external broker that no rule uses", errors: []int{404, 409, 503},
	}, a.DeleteBroker)

	route(api, "POST "+admin.PathBrokerRules, auth.Administrator, operation{
		id: "create-broker-rule", summary: "Connect an address with an external broker", errors: []int{409, 503},
		description: "A waypoint rule makes its address balanced, and so does an out rule unless a queue or a subscription feeds it. " +
			"A forwarding out rule that names no subscription creates one with its own name. " +
			"Use `dry-run` to see which backlogs an in rule can make drop messages.",
	}, withCaller(a.CreateBrokerRule))

	route(api, "PATCH "+admin.PathBrokerRule, auth.Administrator, operation{
		id: "update-broker-rule", summary: "Disable or enable a broker rule", errors: []int{404, 503},
		description: "A disabled rule does not connect, and its address behaves as if the broker were down. A restore or a recovery " +
			"disables all rules.",
	}, a.UpdateBrokerRule)

	route(api, "DELETE "+admin.PathBrokerRule, auth.Administrator, operation{
		id: "delete-broker-rule", summary: "Remove a broker rule", errors: []int{404, 503},
		description: "Messages stay where they are: at the broker, or in the queue or subscription that fed the rule.",
	}, a.DeleteBrokerRule)
}
