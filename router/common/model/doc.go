// Package model defines the domain types that the router, the waypoint and the command line share: subscription limits,
// address and user policies, drop causes, gaps, refusals and deduplication keys. It holds no state and does no I/O.
//
// Limits and policies are described by field tables (LimitFields, Fields and UserFields). Configuration keys, policy
// files, command-line flags, link properties, validation, inheritance, JSON and the binary encoding all iterate over
// these tables. To add a limit, add a member to Limits and a row to limitFields, and then enforce it.
package model
