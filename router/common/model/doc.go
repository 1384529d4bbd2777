// Package model defines the domain types that the router, the waypoint and the command line share: subscription limits, address
// and user policies, drop causes, gaps, refusals and deduplication keys. The package holds no state and does no I/O.
//
// Limits and policies are described by field tables (LimitFields, Fields and UserFields). The code for configuration keys, policy
// files, command-line flags, link properties, validation, inheritance, JSON and the binary encoding iterates over these tables.
//
// To add a limit, add a field to Limits and a row to limitFields, and then write the code that enforces the limit. A new limit
// also needs a feature level, because an older replica ignores limits that it does not know, and would silently lose the new
// limit during an upgrade. See "A limit" in ARCHITECTURE.md, and "Changing a format" in CONTRIBUTING.md.
package model
