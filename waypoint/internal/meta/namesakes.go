package meta

import (
	"cmp"
	"strings"
)

// A subscription without an explicit name is identified by its container-id and link name. Some libraries generate a container-id
// at each start. Such an application gets a new subscription each time, and the earlier ones store messages forever. Meta cannot
// tell these from the subscriptions of several stopped instances, so it only counts them, for a warning.

// Namesakes is a group of subscriptions whose names differ only in the container-id.
type Namesakes struct{ Owner, Address, LinkName string }

// manyNamesakes is the number of idle namesakes from which the cluster warns. Two may well be the instances of a service that is
// being restarted.
const manyNamesakes = 3

// namesakeIndex counts the subscriptions of each group for which isIdleNamesake is true.
type namesakeIndex struct {
	idle map[Namesakes]int
	many set[Namesakes] // the groups with at least manyNamesakes
}

func (s *Subscription) namesakes() Namesakes {
	linkName := s.Identity.LinkName
	// Proton's default link name is the container-id, a hyphen and the address.
	if rest, found := strings.CutPrefix(linkName, s.Identity.ContainerId+"-"); found {
		linkName = "CONTAINER-ID-" + rest
	}
	return Namesakes{s.Identity.Owner, s.Address, linkName}
}

// isIdleNamesake reports whether s is named after its link, has no link, and has no expiry that someone has chosen.
func (s *Subscription) isIdleNamesake() bool {
	if s.Identity.Name != "" || s.State != Active || s.DetachedAt == 0 {
		return false
	}
	_, expires := s.expiresAt(nil)
	return !expires || (s.Terminus.GetEndRequested() && s.Limits.ExpiresAfter() == requestedEndExpiry)
}

// add adds s to the index if n is 1, and removes s if n is -1.
func (x *namesakeIndex) add(s *Subscription, n int) {
	if !s.isIdleNamesake() {
		return
	}
	group := s.namesakes()
	x.idle[group] += n
	delete(x.many, group)
	if count := x.idle[group]; count >= manyNamesakes {
		x.many.add(group)
	} else if count == 0 {
		delete(x.idle, group)
	}
}

// idleNamesakesOf returns the number of other idle subscriptions in the group of s.
func (m *Machine) idleNamesakesOf(s *Subscription) uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	count := m.namesakes.idle[s.namesakes()]
	if s.isIdleNamesake() {
		count--
	}
	return uint64(max(count, 0))
}

// MostIdleNamesakes returns the group with the most idle subscriptions, and their number. The number is 0 if no group has enough
// for a warning.
func (m *Machine) MostIdleNamesakes() (largest Namesakes, count int) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for group := range m.namesakes.many {
		n := m.namesakes.idle[group]
		if cmp.Or(cmp.Compare(count, n), cmp.Compare(group.Address, largest.Address), cmp.Compare(group.LinkName, largest.LinkName)) < 0 {
			largest, count = group, n
		}
	}
	return largest, count
}
