package table

import (
	"fmt"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
)

// Bounds on interest (G15).
//
// A router's interest is the set of addresses and patterns that the router's clients receive from. Every interior router holds
// the interest of the whole network, so the total memory must be bounded (Config.AddressMemory). A router cannot discard another
// router's interest, because subscribers would then silently miss messages. So the bound is enforced by refusing a client's
// attach. The client's router holds the same interest as all other routers, and therefore knows when the total is too large.
//
// Announced interest does not name users, so a router cannot tell which user holds the most in the network. Instead, the last
// tenth of the bound is a reserve. The reserve divided by the number of routers and edges is the allowance. Once the first nine
// tenths are full, a user may add interest at a router only while the user's interest at that router stays within the allowance.
// For example, with the default bound of 16 MiB and 8 routers, the allowance applies from 14.4 MiB on, and is about 205 KiB. An
// edge gets the allowance from its interior router.

// minInterestAllowance is the smallest allowance, in bytes. Even in a very large network, each user can then receive from about
// 30 addresses at each router.
const minInterestAllowance = 16 << 10

// Estimates of the memory that interest takes, in bytes, not counting the address's name.
const (
	addressOverhead = 450 // an Address with its Targets
	patternOverhead = 300 // a pattern's nodes in the index
	holderOverhead  = 100 // the record that one router or edge is interested
)

var resourceShapes = account.Resource{Name: "segments in patterns that differ in length or in the positions of their wildcards"}

// networkInterest tracks the memory that the whole network's interest takes. Table.mu guards the fields.
type networkInterest struct {
	bytes   int64
	bound   int64
	imposed int64 // at an edge, the interior router's InterestAllowance
}

// interestBytes returns the memory that an interior router needs for the address. holders is the number of interested routers and
// edges.
func (a *Address) interestBytes(holders int) int64 {
	if holders == 0 || a.TempOwner == a.table.cfg.Node { // a router does not announce its own temporary addresses
		return 0
	}
	size := addressOverhead + len(a.Name) + holders*(holderOverhead+len(a.Name))
	if a.pattern {
		size += patternOverhead + len(a.Name)
	}
	return int64(size)
}

// recount updates the total after the consumers of an address have changed.
func (n *networkInterest) recount(a *Address) {
	size := a.interestBytes(len(a.remote.Nodes()) + len(a.edges) + min(len(a.groups), 1))
	n.bytes += size - a.interest
	a.interest = size
}

// InterestAllowance returns how many bytes of interest a user may hold at one router. The result is 0, which means unlimited,
// until the network's interest reaches nine tenths of the bound.
func (t *Table) InterestAllowance() int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.interestAllowanceLocked()
}

func (t *Table) interestAllowanceLocked() int64 {
	reserve := t.interest.bound / 10
	if t.interest.imposed > 0 || t.interest.bytes < t.interest.bound-reserve {
		return t.interest.imposed
	}
	routers := 1 + t.cfg.Paths.NumLinks() + len(t.parents)
	return max(reserve/int64(routers), minInterestAllowance)
}

// ImposeInterestAllowance applies an interior router's InterestAllowance to the clients of this edge.
func (t *Table) ImposeInterestAllowance(bytes int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.interest.imposed = bytes
}

// userInterest is the interest that one user holds at this router.
type userInterest struct {
	bytes int64
	// The shapes of the user's patterns. A shape is a pattern's length and the positions of its wildcards. The time that any
	// router needs to match an address grows with the distinct shapes, so userInterest.take limits them for each user.
	shapes model.ShapeSet
}

// take charges the user for receiving from an address, or returns an error if a bound would be exceeded. allowance is the result
// of Table.InterestAllowance.
func (u *userInterest) take(user string, a *Address, allowance int64) error {
	size := a.interestBytes(1)
	// If this router already announces the address, another receiver adds nothing to the network's interest.
	isNew := size > 0 && a.localConsumers() == 0
	if isNew && allowance > 0 && u.bytes+size > allowance {
		return fmt.Errorf("the addresses of non-durable receivers have nearly filled their share of the routers' memory; "+
			"user %q holds %d bytes of it at this node, and the remainder is reserved for users who hold less than %d; "+
			"close some receivers, or raise memory", user, u.bytes, allowance)
	}
	if a.pattern {
		claim := account.Claim{
			Resource: resourceShapes, Bound: model.MaxShapeSegments,
			Amount: uint64(u.shapes.Growth(a.Name)), Total: uint64(u.shapes.Segments()),
		}
		if err := claim.Check(); err != nil {
			return err
		}
		u.shapes.Add(a.Name)
	}
	u.bytes += size
	return nil
}

// release undoes take.
func (u *userInterest) release(a *Address) {
	u.bytes -= a.interestBytes(1)
	if a.pattern {
		u.shapes.Remove(a.Name)
	}
}
