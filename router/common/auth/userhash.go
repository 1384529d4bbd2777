package auth

import "hash/fnv"

// UserHash stands for a user's name where the name does not fit, as in the delivery tag of a message that an edge router sends to
// its interior router. The hash only determines whose resource caps are charged, and does not authenticate the user.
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

// Payer returns the user to charge for a request in which a router has sent a UserHash. The result is Anonymous if no user has
// that hash, or if that router is not permitted to act for the user (see Grant.Payer).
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
