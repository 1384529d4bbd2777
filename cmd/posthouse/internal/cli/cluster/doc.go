// Package cluster implements support-bundle and the commands that set up, inspect, change and recover a cluster.
//
// The init command writes files, and recover works on a stopped node. Each command in members.go describes a memberChange, which
// a changeRun previews, commits and then monitors with a clusterWatcher.
//
// # Terms
//
//   - view: the status of the cluster as one member reports it (admin.Cluster).
//   - live: a replica is live if it has reported recently, and a member is live if its replicas have.
//   - change: what a command line asks of the member list, such as adding, removing or draining members (memberChange).
//   - move: the transfer of a replica, as in the glossary. ChangeMembersRequest.Move instead gives members new addresses.
//   - arriving: the members that must be healthy voters when a change has finished. These members are added, get new addresses,
//     or get an empty data directory (a "new disk").
//   - leaving: a member is leaving while its removal is in progress. The member must keep running until the removal has finished.
//   - effect: the difference between the current view and the result of a change's dry run (changeEffect). The losses are the
//     effects that the operator must confirm.
//   - pending: the parts of a change that a view shows as unfinished. The methods named pending return a line of text for each.
//   - source: a node that the clusterWatcher can poll for views (apiSource). In support_bundle.go, a source is instead an admin
//     API path that supplies a file of the archive.
//   - node directory: the directory that cluster init writes for one node, with the node's configuration and certificates.
//   - port offset: the number that cluster init adds to each conventional port of a node, so that nodes can share a host.
//   - export: the file in which cluster export-shards saves the groups of a surviving member, for cluster recover to import.
//
// # Life cycle of a change
//
//  1. A dry run checks the change and yields the effect. The operator confirms the losses, if there are any.
//  2. The command drains the members that are to be removed and still have clients.
//  3. The command commits the change. From then on the cluster does the work, even if the command is interrupted.
//  4. The clusterWatcher polls views until nothing is pending.
//
// The flag --no-wait skips steps 2 and 4.
package cluster
