package publisher

import (
	"container/list"
	"strings"
	"sync"
	"time"
)

// A router remembers the addresses whose messages had no receiver, so that an operator can find a misspelled one
// after its publisher has gone.
//
// Clients can invent any number of addresses, so each user has a fixed amount of memory. When that is full, the user's least
// recently used address is forgotten. One bound for all users was rejected, because one user could then erase the entries of
// the others. Only administrators add users, and all clients without a login count as one.

const (
	// unroutedUserBytes bounds the entries of one user: about 100 with ordinary names, or 24 with the longest.
	unroutedUserBytes = 32 << 10
	// maxContainerID is how many bytes of a container ID are kept.
	maxContainerID = 96
	// unroutedOverhead estimates the bytes of an entry without its address.
	unroutedOverhead = 208 + maxContainerID
	// unroutedLifetime is how long an entry stays after its last message.
	unroutedLifetime = 24 * time.Hour
)

// UnroutedEntry counts the messages of one user to one address that had no receiver.
type UnroutedEntry struct {
	User        string
	Address     string
	ContainerID string // of the last publisher; a long one is cut off
	Messages    uint64
	First, Last time.Time
}

// UnroutedLog holds the entries of one router. The zero value is empty. It is safe for concurrent use, and takes no other lock.
type UnroutedLog struct {
	mu    sync.Mutex
	users map[string]*unroutedOfUser // each has at least one entry
}

type unroutedOfUser struct {
	entries   list.List // of *UnroutedEntry, least recently used first
	byAddress map[string]*list.Element
	bytes     int
}

// Add counts one message. It does not allocate if the last message of this user to this address came from the same container.
func (l *UnroutedLog) Add(user, address, containerID string, now time.Time) {
	containerID = containerID[:min(len(containerID), maxContainerID)]
	l.mu.Lock()
	defer l.mu.Unlock()
	entry := l.userLocked(user).use(address)
	if entry.Messages == 0 {
		entry.User = user
		entry.First = now
	}
	if entry.ContainerID != containerID {
		entry.ContainerID = strings.Clone(containerID) // or it would keep the whole ID in memory
	}
	entry.Messages++
	entry.Last = now
}

func (l *UnroutedLog) userLocked(name string) *unroutedOfUser {
	if u := l.users[name]; u != nil {
		return u
	}
	if l.users == nil {
		l.users = map[string]*unroutedOfUser{}
	}
	u := &unroutedOfUser{byAddress: map[string]*list.Element{}}
	l.users[name] = u
	return u
}

// use returns the entry of an address, which it creates if necessary, and makes it the most recently used.
func (u *unroutedOfUser) use(address string) *UnroutedEntry {
	if element := u.byAddress[address]; element != nil {
		u.entries.MoveToBack(element)
		return element.Value.(*UnroutedEntry)
	}
	entry := &UnroutedEntry{Address: strings.Clone(address)}
	u.byAddress[entry.Address] = u.entries.PushBack(entry)
	u.bytes += unroutedOverhead + len(address)
	for u.bytes > unroutedUserBytes {
		u.forgetOldest()
	}
	return entry
}

func (u *unroutedOfUser) forgetOldest() {
	entry := u.entries.Remove(u.entries.Front()).(*UnroutedEntry)
	delete(u.byAddress, entry.Address)
	u.bytes -= unroutedOverhead + len(entry.Address)
}

// Expire forgets the entries that have had no message for a day. This also frees those of removed users.
func (l *UnroutedLog) Expire(now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for name, u := range l.users {
		for u.entries.Len() > 0 && now.Sub(u.entries.Front().Value.(*UnroutedEntry).Last) >= unroutedLifetime {
			u.forgetOldest()
		}
		if u.entries.Len() == 0 {
			delete(l.users, name)
		}
	}
}

// Entries returns a copy of all entries, in no particular order.
func (l *UnroutedLog) Entries() (all []UnroutedEntry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, u := range l.users {
		for _, element := range u.byAddress {
			all = append(all, *element.Value.(*UnroutedEntry))
		}
	}
	return all
}
