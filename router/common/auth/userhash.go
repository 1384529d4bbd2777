package auth

import "hash/fnv"

// UserHash stands for a user's name where the name does not fit, as in the delivery tag of an edge's publish. The hash only
// determines which user is charged, and does not authenticate the user.
type UserHash uint64

// HashUser returns the hash of a user's name.
func HashUser(name string) UserHash {
	h := fnv.New64a()
	h.Write([]byte(name))
	return UserHash(h.Sum64())
}

// userHashes maps the hash of each user in one State to the user's name. It is immutable.
type userHashes struct {
	state *State
	names map[UserHash]string
}

// Payer is like Grant.Payer, but takes the UserHash that a router has sent instead of a name.
func (g *Guard) Payer(router string, user UserHash) string {
	hashes := g.hashes.Load()
	if state := g.current(); hashes == nil || hashes.state != state {
		hashes = &userHashes{state, make(map[UserHash]string, len(state.Users))}
		for name := range state.Users {
			hashes.names[HashUser(name)] = name
		}
		g.hashes.Store(hashes)
	}
	return g.Grant(router).Payer(hashes.names[user])
}
