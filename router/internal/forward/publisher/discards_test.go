package publisher

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestG15InventedAddressesDisplaceOnlyTheirUsersIdleEntries(t *testing.T) {
	var log DiscardLog
	now := time.Now()
	log.Add("alice", "ordres", "shop", "", now)
	for i := range 1000 {
		log.Add("mallory", fmt.Sprintf("%01024d", i), strings.Repeat("c", 10_000), "", now)
		log.Add("mallory", "busy", "app", "", now)
	}
	bytes := 0
	messages := map[string]uint64{}
	for _, entry := range log.Entries() {
		bytes += len(entry.Address) + len(entry.ContainerID)
		messages[entry.Address] = entry.Messages
	}
	if bytes > discardUserBytes {
		t.Errorf("the log keeps %d bytes of text, want at most %d", bytes, discardUserBytes)
	}
	if messages["ordres"] != 1 || messages["busy"] != 1000 {
		t.Errorf("got %d messages for alice's address and %d for the busy one, want 1 and 1000", messages["ordres"], messages["busy"])
	}
}

func TestEntryExpiresADayAfterItsLastMessage(t *testing.T) {
	var log DiscardLog
	start := time.Now()
	later := start.Add(time.Hour)
	log.Add("alice", "repeated", "first", "", start)
	log.Add("alice", "once", "first", "", start)
	log.Add("bob", "once", "first", "", start)
	log.Add("alice", "repeated", "second", "", later)

	log.Expire(start.Add(24 * time.Hour))
	want := DiscardEntry{User: "alice", Address: "repeated", ContainerID: "second", Messages: 2, First: start, Last: later}
	if got := log.Entries(); len(got) != 1 || got[0] != want || len(log.users) != 1 {
		t.Errorf("got %+v of %d users, want only %+v", got, len(log.users), want)
	}
}

func TestRepeatedMessageDoesNotAllocate(t *testing.T) {
	var log DiscardLog
	if n := testing.AllocsPerRun(10, func() { log.Add("alice", "ordres", "shop", "", time.Now()) }); n != 0 {
		t.Errorf("got %v allocations, want 0", n)
	}
}
