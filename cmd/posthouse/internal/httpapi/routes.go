package httpapi

import (
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"net/http"
	"strings"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/inspect"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func addRoutes(api *server, a *waypoint.Admin, in *inspect.Service) {
	addNodeRoutes(api, in)
	addSubscriptionRoutes(api, a)
	addMessageRoutes(api, a, in)
	addDropRoutes(api, a)
	addPolicyRoutes(api, a)
	addConnectionRoutes(api, in)
	addNetworkRoutes(api, in)
	addUsageRoutes(api, a, in)
	addUserRoutes(api, a)
	addGrantRoutes(api, a)
	addBrokerRoutes(api, a, in)
	addManifestRoutes(api, a)
	addBackupRoutes(api, a, in)
}

func addNodeRoutes(api *server, in *inspect.Service) {
	route(api, "GET "+admin.PathNode, auth.Monitor, operation{
		id: "get-node", summary: "Get the status of this node",
	}, func(context.Context, struct{}) (admin.Node, error) { return in.Node(), nil })

	route(api, "GET "+admin.PathCluster, auth.Monitor, operation{
		id: "get-cluster", summary: "Get the cluster's members and Raft groups", errors: []int{503},
		description: "A member returns its own view. Other nodes return the view of meta's leader.",
	}, in.ClusterView)

	route(api, "POST "+admin.PathMembers, auth.Administrator, operation{
		id: "change-members", summary: "Add, remove, move, drain or resume members", errors: []int{409, 503},
		description: "The change is atomic, and repeating it is safe. The response comes when it is committed. The cluster " +
			"then copies or removes replicas in the background; get-cluster shows the progress. A change that would lose a " +
			"quorum is a conflict.",
	}, in.ChangeMembers)

	route(api, "GET "+admin.PathHealth, auth.Monitor, operation{
		id: "check-health", summary: "Check that the process is alive",
	}, func(context.Context, struct{}) (admin.Health, error) { return admin.Health{Status: "ok"}, nil })

	route(api, "GET "+admin.PathReady, auth.Monitor, operation{
		id: "check-ready", summary: "Check that the node is ready", errors: []int{503},
		description: "A node is ready when it serves durable publishers and subscribers, its replicas have caught up since " +
			"it started, and none of its groups is stalled. Otherwise the error lists the reasons. A drained node " +
			"fails the check too, so that load balancers avoid it.",
	}, func(_ context.Context, req readinessRequest) (admin.Health, error) {
		return readiness(in, req)
	})
}

type readinessRequest struct {
	Drained string `json:"-" query:"drained" enum:"ok" doc:"With ok, a drained node that is otherwise ready passes the check."`
}

func readiness(in *inspect.Service, req readinessRequest) (admin.Health, error) {
	var problem string
	switch n := in.Node(); {
	case !n.Ready:
		problem = "not ready: " + strings.Join(n.Reasons, "; ")
	case !n.Drained:
		return admin.Health{Status: "ready"}, nil
	case req.Drained == "ok":
		return admin.Health{Status: "drained"}, nil
	case in.Leaving():
		problem = fmt.Sprintf("leaving: the node is being removed, and refuses clients (%d still connected); keep it running "+
			"until it exits", n.Clients)
	default:
		problem = fmt.Sprintf("drained: the node has caught up and votes, but refuses clients (%d still connected); "+
			"`posthouse cluster resume %s` ends that", n.Clients, n.Name)
	}
	return admin.Health{}, &admin.Error{Condition: admin.ConditionNotReady, Message: problem}
}

// setLimitsRequest is the request of the one route that serves both SetLimits and PreviewLimits.
type setLimitsRequest struct {
	admin.SetLimitsRequest
	DryRun bool `json:"-" query:"dry-run" doc:"Return a LimitsPreview, and change nothing."`
}

type createSubscriptionRequest struct {
	admin.CreateSubscriptionRequest
	DryRun bool `json:"-" query:"dry-run" doc:"Return a SubscriptionPreview, and change nothing."`
}

func addSubscriptionRoutes(api *server, a *waypoint.Admin) {
	ownerRoute(api, "GET "+admin.PathSubscriptions, auth.Monitor, operation{
		id: "list-subscriptions", summary: "List durable subscriptions and queues", errors: []int{503},
		description: "The list is in the order of the IDs. Without the role it ends after 500 entries; continue with `after`.",
	}, a.Subscriptions, waypoint.OwnerView.Subscriptions)

	ownerRoute(api, "GET "+admin.PathSearch, auth.Monitor, operation{
		id: "search-subscriptions", summary: "Search and sort subscriptions and queues, one page at a time", errors: []int{503},
		description: "With many subscriptions, the node responds from a snapshot that it refreshes in the background; see `time`.",
	}, a.Search, waypoint.OwnerView.Search)

	ownerRoute(api, "GET "+admin.PathSubscription+"/history", auth.Monitor, operation{
		id: "get-backlog-history", summary: "Get the size of a backlog during the last hour", errors: []int{404, 503},
		description: "The shard's leader takes a sample every 10 seconds, and starts over after a leader change. With more than " +
			"200 subscriptions, it samples those that were recently requested here, and the largest backlogs.",
	}, a.BacklogHistory, waypoint.OwnerView.BacklogHistory)

	route(api, "POST "+admin.PathSubscriptions, auth.Operator, operation{
		id: "create-subscription", summary: "Create a durable subscription", errors: []int{409, 429, 503},
		description: "Every publish after the response is stored for the subscription. If one with the same name, address " +
			"and selector exists, it is returned unchanged. A different address, selector or limit is a conflict.",
		response: jsonContent(&huma.Schema{
			AnyOf: []*huma.Schema{schemaOf[admin.Subscription](api), schemaOf[admin.SubscriptionPreview](api)},
		}),
	}, withCaller(func(ctx context.Context, caller *auth.Permissions, req createSubscriptionRequest) (any, error) {
		if req.DryRun {
			return a.PreviewSubscription(ctx, caller, req.CreateSubscriptionRequest)
		}
		return a.CreateSubscription(ctx, caller, req.CreateSubscriptionRequest)
	}))

	route(api, "POST "+admin.PathQueues, auth.Operator, operation{
		id: "create-queue", summary: "Create a queue", errors: []int{409, 429, 503},
		description: "An existing queue is returned unchanged. It is a conflict if one of the given limits differs.",
	}, a.CreateQueue)

	ownerRoute(api, "GET "+admin.PathSubscription, auth.Monitor, operation{
		id: "get-subscription", summary: "Get a subscription or queue", errors: []int{404, 503},
	}, a.Subscription, waypoint.OwnerView.Subscription)

	ownerRoute(api, "PATCH "+admin.PathSubscription, auth.Operator, operation{
		id: "set-limits", summary: "Change a subscription's limits", errors: []int{404, 409, 503},
		description: "The limits take effect at once and override those that the subscriber requests. A limit below the " +
			"current backlog drops messages; use `dry-run` to see how many.",
		ownerScope: "for its own subscriptions, but only for limits that no operator has set. The values count as the subscriber's request",
		response:   jsonContent(&huma.Schema{AnyOf: []*huma.Schema{schemaOf[admin.Subscription](api), schemaOf[admin.LimitsPreview](api)}}),
	}, func(ctx context.Context, req setLimitsRequest) (any, error) {
		if req.DryRun {
			return a.PreviewLimits(ctx, req.SetLimitsRequest)
		}
		return a.SetLimits(ctx, req.SetLimitsRequest)
	}, api.setOwnLimits)

	route(api, "POST "+admin.PathSubscription+"/edit", auth.Operator, operation{
		id: "edit-subscription", summary: "Change a subscription's addresses, selector, sharing or owner", errors: []int{404, 409, 429, 503},
		description: "The change applies to later messages. The backlog and the consumers stay. The namespace cannot change.",
	}, withCaller(a.EditSubscription))

	route(api, "DELETE "+admin.PathSubscription, auth.Operator, operation{
		id: "delete-subscription", summary: "Delete a subscription or queue", errors: []int{404, 409, 503},
		description: "Returns the last state. The backlog stays, and the subscription can be undeleted, until `restorableUntil` " +
			"(the setting `limits.undelete`). A queue cannot be undeleted, so deleting one with a backlog requires `now`.",
	}, a.DeleteSubscription)

	route(api, "POST "+admin.PathSubscription+"/undelete", auth.Operator, operation{
		id: "undelete-subscription", summary: "Restore a deleted subscription with its backlog", errors: []int{404, 409, 429, 503},
		description: "If several deleted subscriptions had the name, restores the latest, or the one that `id` selects. " +
			"If they have different owners, `owner` or `id` is required.",
	}, a.Undelete)

	route(api, "POST "+admin.PathSubscription+"/pause", auth.Operator, operation{
		id: "pause-subscription", summary: "Pause delivery", errors: []int{404, 503},
		description: "The subscriber stays attached, and the backlog grows within its limits. Set `until` or `for`; with " +
			"neither, the pause lasts until the subscription is resumed.",
	}, a.Pause)

	route(api, "POST "+admin.PathSubscription+"/resume", auth.Operator, operation{
		id: "resume-subscription", summary: "Resume delivery", errors: []int{404, 503},
		description: "Ends a pause. A subscription that the overflow policy `suspend` has suspended stores new messages again.",
	}, a.Resume)

	ownerRoute(api, "POST "+admin.PathSubscription+"/seek", auth.Operator, operation{
		id: "seek-subscription", summary: "Move a subscription to another position", errors: []int{404, 409, 503},
		description: "The backlog becomes every message from the position on. Unacknowledged messages before it are dropped with " +
			"the cause `seek`. A position that is older than what is retained, or a backlog above the limits, is refused.",
		ownerScope: "for its own subscriptions, unless they are paused",
	}, a.Seek, api.seekOwn)

	ownerRoute(api, "GET "+admin.PathSubscription+"/why", auth.Monitor, operation{
		id: "diagnose-subscription", summary: "Explain why no messages flow", errors: []int{404, 503},
		description: "Works without a quorum. The section \"Blocked reasons\" of the overview lists the reasons.",
	}, a.Diagnose, waypoint.OwnerView.Diagnose)
}

func addMessageRoutes(api *server, a *waypoint.Admin, in *inspect.Service) {
	route(api, "POST "+admin.PathMessages, auth.Operator, operation{
		id: "publish-message", summary: "Publish a test message", errors: []int{404, 409, 429, 503},
		description: "The node sends the message over an AMQP connection of the calling user, who needs the send permission on " +
			"the address. Success means the outcome `accepted`. A topic without subscribers accepts and discards a message.",
	}, func(ctx context.Context, req admin.PublishRequest) (admin.PublishResult, error) {
		return in.Publish(ctx, callerOf(ctx).login, req)
	})

	ownerRoute(api, "GET "+admin.PathSubscription+"/messages", auth.Operator, operation{
		id: "peek-messages", summary: "Read a backlog without consuming it", errors: []int{404, 503},
		description: "It also needs the receive permission on the address. Long values are truncated. The section " +
			"\"Message states\" of the overview lists the values of `state`. With `selector` or `dropped`, a page can be empty without " +
			"being the last.",
	}, withCaller(a.Peek), waypoint.OwnerView.Peek)

	ownerRoute(api, "GET "+admin.PathFind, auth.Operator, operation{
		id: "find-message", summary: "Show the state of a message in each subscription", errors: []int{503},
		description: "It also needs the receive permission on the address. Continue until `next` is absent, and then search " +
			"the `deadLetterQueues`. Only stored messages are found by `message-id`, so an empty result proves nothing.",
	}, withCaller(a.Find), waypoint.OwnerView.Find)

	ownerRoute(api, "GET "+admin.PathSubscription+"/export", auth.Operator, operation{
		id: "export-messages", summary: "Export complete messages without consuming them", errors: []int{404, 503},
		description: "It also needs the receive permission on the address. A large message spans several pages.",
	}, withCaller(a.Export), waypoint.OwnerView.Export)

	route(api, "DELETE "+admin.PathSubscription+"/messages/{seq}", auth.Operator, operation{
		id: "skip-message", summary: "Drop one message", errors: []int{404, 503},
		description: "The drop is counted and reported to the subscriber with the cause `operator`.",
	}, a.Skip)

	route(api, "DELETE "+admin.PathSubscription+"/messages", auth.Operator, operation{
		id: "purge-messages", summary: "Drop a backlog", errors: []int{404, 503},
		description: "Drops all messages up to a sequence number, including those in flight, with the cause `operator`.",
	}, a.Purge)

	ownerRoute(api, "GET "+admin.PathDeadLetters, auth.Monitor, operation{
		id: "list-dead-letter-queues", summary: "List the dead-letter queues", errors: []int{503},
		description: "Read and drop their messages like those of any other subscription.",
		ownerScope:  "for up to 500 queues that can hold its own dead letters. It can read those letters without a permission on the queue",
	}, withoutRequest(a.DeadLetterQueues), func(view waypoint.OwnerView, ctx context.Context, _ struct{}) ([]admin.DeadLetterQueue, error) {
		return view.DeadLetterQueues(ctx)
	})

	ownerRoute(api, "POST "+admin.PathSubscription+"/requeue", auth.Operator, operation{
		id: "requeue-dead-letters", summary: "Move dead letters back to their subscriptions", errors: []int{404, 503},
		description: "The path names the dead-letter queue. One request moves one batch. A message that cannot " +
			"be moved stays in the queue and is listed in `failed`. It also needs the receive permission on the queue, and " +
			"the send permission on each destination.",
		ownerScope: "for its own dead letters, without `to`. It needs the send permission only for those of a queue",
	}, withCaller(a.Requeue), api.requeueOwn)
}

func addDropRoutes(api *server, a *waypoint.Admin) {
	ownerRoute(api, "GET "+admin.PathSubscription+"/drops", auth.Monitor, operation{
		id: "list-drops", summary: "List a subscription's dropped messages", errors: []int{404, 503},
		description: "Drops are recorded in runs, and a run that overlaps the period is selected as a whole.",
	}, withCaller(a.Drops), waypoint.OwnerView.Drops)

	ownerRoute(api, "POST "+admin.PathSubscription+"/redeliver", auth.Operator, operation{
		id: "redeliver-messages", summary: "Redeliver recoverable messages to their backlog", errors: []int{404, 503},
		description: "One request handles one page, never evicts a message, and is safe to repeat. Continue until `next` is " +
			"absent. It also needs the receive permission on the address, and for a queue or another user's subscription " +
			"the send permission.",
	}, withCaller(a.Redeliver), api.redeliverOwn)
}

func addPolicyRoutes(api *server, a *waypoint.Admin) {
	policy := policySchema(api)

	route(api, "GET "+admin.PathPolicy, auth.Monitor, operation{
		id: "get-policy", summary: "Get the policy in force", errors: []int{503}, response: jsonContent(policy),
	}, func(ctx context.Context, _ struct{}) (any, error) { return a.Policy(ctx) })

	route(api, "GET "+admin.PathExplain, auth.Monitor, operation{
		id: "explain-policy", summary: "Explain the effective policy of an address", errors: []int{503},
		description: "A partitioned node explains the cached policy that it applies, and sets `staleSince`.",
	}, a.Explain)

	route(api, "GET "+admin.PathRetention, auth.Monitor, operation{
		id: "list-retention", summary: "List the messages that are retained for replay", errors: []int{503},
		description: "There is one entry for each rule with `retain-age` or `retain-bytes`.",
	}, withoutRequest(a.Retentions))

	route(api, "GET "+admin.PathUsage, auth.Monitor, operation{
		id: "list-usage", summary: "List each user's usage of the policy's caps", errors: []int{503},
		description: "The user nearest to a cap comes first.",
	}, withoutRequest(a.Usage))
}

func addConnectionRoutes(api *server, in *inspect.Service) {
	route(api, "GET "+admin.PathConnections, auth.Monitor, operation{
		id: "list-connections", summary: "List the client connections of all nodes", errors: []int{404},
	}, in.Connections)

	route(api, "GET "+admin.PathConnection, auth.Monitor, operation{
		id: "get-connection", summary: "Get a client connection", errors: []int{404, 503},
	}, in.Connection)

	route(api, "DELETE "+admin.PathConnection, auth.Operator, operation{
		id: "close-connection", summary: "Close a client connection", errors: []int{404, 503},
		description: "The client gets `amqp:connection:forced` with the reason. Returns the connection's last state.",
	}, in.CloseConnection)

	route(api, "GET "+admin.PathConnection+"/trace", auth.Administrator, operation{
		id: "trace-connection", summary: "Stream the frames of a client connection", errors: []int{404, 429, 503},
		description: "Returns one JSON record per line until the caller disconnects or a record has `ended` or `error`. The " +
			"connection never waits for a trace: frames that come too fast are omitted and counted in `dropped`. SASL frames " +
			"are never shown. A node allows 16 traces, and 4 per connection.",
		response: map[string]*huma.MediaType{"application/x-ndjson": {Schema: schemaOf[admin.Frame](api)}},
	}, func(ctx context.Context, req admin.TraceRequest) (func(huma.Context), error) {
		batches, err := in.TraceConnection(ctx, req)
		return func(ctx huma.Context) { api.streamFrames(ctx, batches) }, err
	})

	route(api, "GET "+admin.PathLinks, auth.Monitor, operation{
		id: "list-links", summary: "List the client links of all nodes", errors: []int{404},
	}, in.Links)
}

// streamFrames streams the traced frames of an AMQP connection as JSON lines, for as long as the caller remains an administrator.
func (s *server) streamFrames(ctx huma.Context, batches iter.Seq[[]admin.Frame]) {
	_, w := humago.Unwrap(ctx)
	w.Header().Set("Content-Type", "application/x-ndjson")
	encoder, controller := json.NewEncoder(w), http.NewResponseController(w)
	_ = controller.Flush() // the header tells the caller that the trace has started
	for frames := range batches {
		if !s.stillAdministrator(ctx.Context()) {
			return
		}
		for _, f := range frames {
			_ = encoder.Encode(f) // the Flush below detects a client that has gone
		}
		if controller.Flush() != nil {
			return
		}
	}
}

func addNetworkRoutes(api *server, in *inspect.Service) {
	route(api, "GET "+admin.PathNetwork, auth.Monitor, operation{
		id: "get-network", summary: "Get the topology of the router network", errors: []int{503},
		description: "An edge router returns the view of its interior router. An entry that stays in `duplicateEdges` for " +
			"more than a few seconds means that two edge routers have the same name.",
	}, withoutRequest(in.Network))

	route(api, "GET "+admin.PathNetworkPaths, auth.Monitor, operation{
		id: "get-paths", summary: "Get the routes of a message to an address", errors: []int{404, 503},
	}, in.Paths)

	route(api, "GET "+admin.PathNetworkTrace, auth.Monitor, operation{
		id: "trace-paths", summary: "Get the routes of a message, with round-trip times", errors: []int{404, 503},
	}, in.TracePaths)

	route(api, "GET "+admin.PathTraffic, auth.Monitor, operation{
		id: "get-traffic", summary: "Get the traffic counters of all interior routers", errors: []int{503},
		description: "Subtract two responses to get rates.",
	}, withoutRequest(in.Traffic))

	route(api, "GET "+admin.PathRates, auth.Monitor, operation{
		id: "get-rates", summary: "Get the message rates of all interior routers during the last hour", errors: []int{503},
		description: "Each router keeps its own history in memory. The members copy the new rates every 5 seconds, " +
			"so that the history remains available when the router fails or restarts. The rates of the last 10 seconds " +
			"before a router stops may be missing, and are then reported as zero. A member that restarts copies the history " +
			"back from the other members. The history is lost if all members are down at the same time.",
	}, withoutRequest(in.Rates))
}
