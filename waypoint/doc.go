// Package waypoint is the durable store of one node. A [Waypoint] assembles the node's replicas of meta and of the shards, the
// code that runs while a replica leads, and the store client, through which the node's router reaches the leaders on any node.
// The Waypoint opens and closes these parts, and reports their health. [Admin] implements the operations of the admin API.
//
// DESIGN.md describes how the parts work together.
//
// # Terms
//
// The cluster's health:
//
//   - roster: the cluster's member list, with the feature level, the placement and the moves in progress (raft.Roster).
//   - report: the latest status that this node has received from a member's replica (raft.Report). A replica is live if its
//     report is recent.
//   - link: one direction of the connection between two members (raft.Link). In grants.go and recover.go, an AMQP link.
//   - placed shard: a shard that is stored on only some of the members. The replicas of the other members are dormant, which
//     means that they have no data and run no Raft instance.
//   - stopped shard: a placed shard that has stayed without a leader while another group has a leader (rpc.ShardWatch).
//   - stall: work that is making no progress, such as requests that a leader does not answer. The monitor reports stalls to
//     package raft, which may then transfer the leadership.
//   - replica comparison: the check that the replicas of a group have the same state (comparison.go).
//
// Disk space:
//
//   - pressure: a shard's shortage of disk space or memory (rpc.Pressure). Depending on the level, publishers are warned,
//     throttled or rejected.
//   - short: a disk is short when its free space has fallen to the setting disk.warn. A shard is short when every possible quorum
//     includes a short disk (spaceShort).
//   - feed: a shard's log of the messages for one address or pattern and one optional selector (shard.Feed). Subscriptions that
//     agree in both share a feed.
//   - survey: the periodic check of the disks (diskSurveyor). While a shard is short, the survey compares the sizes of the feeds.
//     That comparison, which is unrelated to a replica comparison, gives the threshold: the size at which backlogs stop growing.
//   - drop extent: one entry of a drop log, which describes a range of consecutive dropped messages (shard.DropExtent).
//   - allowance: a shard's part of the disk space and the drop extents that the node has for dropped messages (dropAllocator).
//
// Messages that the waypoint passes on:
//
//   - letter: a dead letter or a requeued message, which a shard's leader moves to another backlog (deadLetterPublisher.Move).
//     This is not the glossary's move of a replica.
//   - bridge: one direction of a broker rule. [BridgeAssigner] decides which bridges a member runs.
package waypoint
