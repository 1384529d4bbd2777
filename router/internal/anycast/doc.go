// Package anycast serves addresses whose distribution is closest or balanced: each message goes to one consumer that can
// take it now, at any router, and the publisher gets that consumer's outcome. Nothing is stored and nothing is dropped.
//
// Each such address has a balancer, which implements [table.Balancer]. Messages wait at the router where they were
// published, which requests credit from the routers that have consumers (remote.go). A [Group] creates the balancers of a
// router.
package anycast
