// Package httpapi serves the admin listener: the admin API, the OpenAPI document, profiles, the web console, and AMQP over
// WebSocket. The package also serves the listener for metrics and health checks.
//
// routes.go maps each path to a required role and to a method of waypoint.Admin or inspect.Service. The library huma derives
// parameter parsing and the OpenAPI document from the types in package admin.
//
// To add an operation, declare the request type and the client method in package admin, implement the operation, add a route, and
// run make docs.
//
// # Terms
//
//   - caller: the authenticated source of a request. If the node requires no login, the caller may be anonymous.
//   - level: a degree of access to the admin API (auth.Level): any user, monitor, operator or administrator. Each level includes
//     the lower levels, and the last three are also built-in roles.
//   - route: an HTTP method and path, with a handler and a required level. It has nothing to do with routing messages.
//   - owner: a caller below a route's level, whom an ownerRoute still serves. An owner sees only its own subscriptions, and the
//     queues that it may receive from (waypoint.OwnerView).
//   - admission: the limit on the API and console requests that run at once. A request waits for a slot, and holds the slot while
//     running.
//   - costly request: any request of a user below the level monitor, or a listing of the subscriptions. The response may be
//     large, so such a request needs a second, scarcer slot.
//   - protected: a connection is protected while its request holds a slot. The node does not evict (close) a protected connection
//     to make room for new connections; see Config.Protect.
//   - guard: Config.Guard is the node's auth.Guard, which checks logins and permissions. browserGuard is unrelated, and refuses
//     requests that a web page may have forged.
//   - page: in scrapes.go, one compressed rendering of all metrics, which concurrent requests for /metrics (scrapes) share.
package httpapi
