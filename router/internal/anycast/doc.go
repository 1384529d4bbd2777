// Package anycast serves addresses whose distribution is closest or balanced. Each message goes to one consumer, at any router,
// that can take the message immediately, and the publisher gets that consumer's outcome. Nothing is stored and nothing is
// dropped.
//
// Each such address has a balancer, which implements [table.Balancer]. A message waits at the router where it was published, and
// that router requests credit from the routers that have consumers (remote.go). A [Group] creates the balancers of a router.
package anycast
