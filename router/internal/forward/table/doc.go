// Package table maps the addresses in use at a router to their receivers, and gives each message to the receivers of the
// message's address.
//
// A publisher holds its [Address], whose [Targets] are an immutable snapshot, so publishing needs no lookup and no lock.
//
// # Terms
//
// Package delivery defines copy, part, distributor, bundle, stream and flush marker.
//
//   - local consumer: a non-durable subscriber at this router, or an attached edge that has such subscribers.
//   - group: one user's subscribers to one address or pattern (subscriber.Group), and not a Raft group.
//   - peer: another interior router.
//   - interest: the addresses and patterns for which a router has local consumers. Each router announces its interest, and every
//     interior router holds the interest of the whole network (interest.go).
//   - allowance: the network's interest is limited in size. Near that limit, each user may hold only a certain number of bytes of
//     interest at a router ([Table.InterestAllowance]). The fan-out allowance of package subscriber is unrelated, and limits
//     time.
//   - selective: a router's interest is selective if a local consumer may take only some messages, for example because of a
//     selector (interestSelective).
//   - targets: the local consumers and other routers that get the direct messages of an address ([Targets]). The "exact" targets
//     leave out the consumers of matching patterns.
//   - distribution: how an address chooses its receivers. With multicast, every receiver gets a copy. With "anycast", which is
//     closest or balanced, a [Balancer] gives each message to one consumer.
//   - audience: the peers to which the messages of an address are multicast ([Targets.Audience]).
//   - leaving: a router is leaving while it is drained or stopping, and otherwise "staying" ([Table.SetLeaving]).
//   - owner: the router that created a temporary address ([Address.TempOwner]), and not the glossary's owner of a subscription.
//   - parent: the interior router that an edge is attached to. If several routers "claim" an edge, the latest attach wins.
package table
