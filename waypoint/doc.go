// Package waypoint is the durable store of one node. It assembles the node's replicas of meta and of the shards, their
// leaders, and the client through which the node's router reaches the leaders on any node. It opens and closes these
// parts, and reports their health. [Admin] has the operations of the admin API.
//
// DESIGN.md describes how the parts work together.
package waypoint
