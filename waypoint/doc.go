// Package waypoint is the durable store of one node. A [Waypoint] assembles the node's replicas of meta and of the shards, the
// code that runs while a replica leads, and the store client, through which the node's router reaches the leaders on any node.
// The Waypoint opens and closes these parts, and reports their health. [Admin] implements the operations of the admin API.
//
// DESIGN.md describes how the parts work together.
package waypoint
