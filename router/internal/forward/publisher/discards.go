package publisher

import (
	"container/list"
	"strings"
	"sync"
	"time"
)

// A router remembers the addresses whose messages had no receiver or were refused, so that an operator can find a misspelled
// address or a faulty publisher after the publisher has gone.
//
// Clients can invent any number of addresses, so each user has a fixed amount of memory. When that memory is full, the user's
// least recently used address is evicted. With a single bound for all users, one user could evict the entries of the others. The
// number of users is bounded too, because only administrators add users, and all clients without a login count as one user.

const (
	// discardUserBytes bounds the entries of one user: about 100 with ordinary names, or 24 with the longest.
	discardUserBytes = 32 << 10
	// maxContainerID is how many bytes of a container ID are kept.
	maxContainerID = 96
	// maxReason is how many bytes of a refusal's reason are kept. Reasons do not count toward discardUserBytes. Because maxReason
	// is less than discardOverhead, they at most double a user's memory.
	maxReason = 300
	// discardOverhead estimates the bytes of an entry without its address and reason.
	discardOverhead = 224 + maxContainerID
	// discardLifetime is how long an entry stays after its last message.
	discardLifetime = 24 * time.Hour
)

// DiscardEntry counts the messages of one user to one address that had no receiver, or that were refused.
type DiscardEntry struct {
	User        string
	Address     string
	ContainerID string // of the last publisher; truncated to maxContainerID
	Reason      string // why the last message was refused; truncated to maxReason
	Messages    uint64
	First, Last time.Time
}

// DiscardLog holds the entries of one router. The zero value is empty. It is safe for concurrent use, and takes no other lock.
type DiscardLog struct {
	mu    sync.Mutex
	users map[string]*discardsOfUser // a user is removed with the user's last entry
}

type discardsOfUser struct {
	entries   list.List // of *DiscardEntry, least recently used first
	byAddress map[string]*list.Element
	bytes     int
}

// Add counts one message. It does not allocate if the last message of this user to this address had the same container and reason.
func (l *DiscardLog) Add(user, address, containerID, reason string, now time.Time) {
	containerID = containerID[:min(len(containerID), maxContainerID)]
	reason = reason[:min(len(reason), maxReason)]
	l.mu.Lock()
	defer l.mu.Unlock()
	entry := l.userLocked(user).use(address)
	if entry.Messages == 0 {
		entry.User = user
		entry.First = now
	}
	if entry.ContainerID != containerID {
		entry.ContainerID = strings.Clone(containerID) // a substring would keep the whole ID in memory
	}
	if entry.Reason != reason {
		entry.Reason = strings.Clone(reason)
	}
	entry.Messages++
	entry.Last = now
}

func (l *DiscardLog) userLocked(name string) *discardsOfUser {
	if u := l.users[name]; u != nil {
		return u
	}
	if l.users == nil {
		l.users = map[string]*discardsOfUser{}
	}
	u := &discardsOfUser{byAddress: map[string]*list.Element{}}
	l.users[name] = u
	return u
}

// use finds or creates the entry of an address, and marks the entry as the most recently used.
func (u *discardsOfUser) use(address string) *DiscardEntry {
	if element := u.byAddress[address]; element != nil {
		u.entries.MoveToBack(element)
		return element.Value.(*DiscardEntry)
	}
	entry := &DiscardEntry{Address: strings.Clone(address)}
	u.byAddress[entry.Address] = u.entries.PushBack(entry)
	u.bytes += discardOverhead + len(address)
	for u.bytes > discardUserBytes {
		u.forgetOldest()
	}
	return entry
}

func (u *discardsOfUser) forgetOldest() {
	entry := u.entries.Remove(u.entries.Front()).(*DiscardEntry)
	delete(u.byAddress, entry.Address)
	u.bytes -= discardOverhead + len(entry.Address)
}

// Expire removes the entries that have had no message for a day. This also frees the entries of removed users.
func (l *DiscardLog) Expire(now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for name, u := range l.users {
		for u.entries.Len() > 0 && now.Sub(u.entries.Front().Value.(*DiscardEntry).Last) >= discardLifetime {
			u.forgetOldest()
		}
		if u.entries.Len() == 0 {
			delete(l.users, name)
		}
	}
}

// Entries returns a copy of all entries, in no particular order.
func (l *DiscardLog) Entries() (all []DiscardEntry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, u := range l.users {
		for _, element := range u.byAddress {
			all = append(all, *element.Value.(*DiscardEntry))
		}
	}
	return all
}
