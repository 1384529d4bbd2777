package auth

import "hash/fnv"

// UserHash stands for a user's name where there is no room for it, as in the delivery tag of an edge's publish. It is for
// charging the user, and proves nothing.
type UserHash uint64

// HashUser returns the hash of a user's name.
func HashUser(name string) UserHash {
	h := fnv.New64a()
	h.Write([]byte(name))
	return UserHash(h.Sum64())
}

// userHashes holds the names of the users in one State. It is immutable.
type userHashes struct {
	state *State
	names map[UserHash]string
}

// Payer is Grant.Payer for a hash that a router has sent.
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
