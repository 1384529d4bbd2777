// Package admin is the Go client of the Posthouse admin API, and defines the API's requests and responses.
//
// Every node serves the API at admin.listen (127.0.0.1:8672 by default), and any member of the cluster answers for the whole
// cluster. [Client] has one method per operation:
//
//	c := &admin.Client{URL: "http://127.0.0.1:8672", Token: token, Timeout: 10 * time.Second}
//	sub, err := c.Subscription(ctx, admin.SubscriptionRef{Name: "billing"})
//	if errors.Is(err, admin.ErrNotFound) {
//		// The subscription does not exist.
//	}
//
// When the node refuses a request, the method returns an [*Error]. Network errors, and error responses from a proxy, have other
// types.
//
// The struct tags are the source of the OpenAPI document that a node serves at /v1/openapi.json. A field tagged path or query is
// a URL parameter, a field with a JSON name belongs to the body, and the tag doc describes the field. Durations are strings as in
// the configuration ("30s", "7d"), and sizes are in bytes.
//
// # Terms
//
// The manual's glossary (deploy/docs/concepts/glossary.md) defines the general terms. The API adds the following.
//
// Requests:
//
//   - dry run, preview: a request that reports what an operation would do, and changes nothing.
//   - page: one part of a long result. The page's field Next says where the following page starts.
//   - condition: a [Condition] is a problem of the cluster, as in the glossary. Error.Condition is instead the name of a kind of
//     error.
//   - API token: a credential that the cluster creates, and that only the admin API accepts ([Token]). An issuer's token is
//     instead a JWT from an identity provider.
//   - prune: to delete the objects that the sections of a manifest do not list, when the manifest is applied.
//
// Subscriptions:
//
//   - subscription: a durable subscription or a queue. The API presents a queue as a subscription that is named after its address
//     and owned by [QueueOwner].
//   - paused: an operator has stopped the deliveries, but the subscription still stores new messages ([Client.Pause]).
//   - suspended: the subscription has reached a limit with the overflow mode suspend, and stores no new messages.
//   - blocked reason: a reason why no messages flow to a subscriber, or a notice that the backlog is at a limit
//     ([BlockedReason]).
//   - superseded: replaced by a newer message under the setting last-value. A superseded message does not count as dropped.
//   - extent: consecutive drops with the same cause and state, which the drop log records together. [FullOfRuns] calls the
//     extents runs.
//   - redeliver: to append copies of recoverable dropped messages to the backlog ([Client.Redeliver]). The word does not mean the
//     retry of an unacknowledged message here.
//   - requeue: to move dead letters back to their original subscriptions, or to another address ([Client.Requeue]).
//   - history: [Client.BacklogHistory] returns recent samples of a backlog's size. [Retention] describes the glossary's history,
//     which is the messages that are retained for replay.
//
// Nodes and clients:
//
//   - live: a replica is live if it has reported recently, and a member is live if its replicas have.
//   - ready: a member is ready if it serves durable traffic, has caught up since it started, and votes.
//   - account: the resources that one user holds, such as connections and memory ([Account]). A cap limits the user's own amount,
//     and a bound limits the amount of all users together.
//   - unrouted: a message is unrouted if its address had no receiver. A [Refusal] instead counts messages that a node refused.
//   - stalled: a link is stalled while it has pending work but makes no progress ([LinkStall]).
//   - bridge: one direction of a broker rule, at the node that runs the rule ([Bridge]).
package admin
