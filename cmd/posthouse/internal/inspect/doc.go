// Package inspect implements the admin operations that concern routers: node status, the members, the network's topology and
// traffic, and client connections. The operations on stored state are in waypoint.Admin.
//
// Any node serves any operation. The serving node uses call to query the nodes that have the data, including itself, and combines
// the responses. The queries travel as JSON through waypoint.Waypoint.CallNode.
//
// # Terms
//
// Package admin defines the words of the API, such as account, unrouted, refusal and bridge.
//
//   - operation: a request of the admin API, which a method of [Service] serves. The serving node is the node that has received
//     the request.
//   - query: a request that a node sends to one node in order to serve an operation. Constants such as opLinks name the queries.
//   - local: concerning only this node. A method such as localAddress returns this node's contribution to an operation's result.
//   - node without replicas: an edge, or an interior router that is not a member.
//   - view: the state of the cluster as one member knows it (admin.Cluster).
//   - details: the status and the conditions that each member reports about itself (memberReport), which addDetails adds to a
//     view.
//   - history: a router's message rates during the last hour (rateHistory), with one entry per admin.RateInterval. It is not the
//     glossary's history of retained messages.
//   - archive: a member's copy of the histories of all interior routers (rateArchive), which remains when a router stops.
//   - trace: in trace.go, a recording of the AMQP frames of one connection. In network.go, a measurement of the round-trip times
//     along the routes of a message.
package inspect
