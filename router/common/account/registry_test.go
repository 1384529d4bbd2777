package account

import (
	"runtime"
	"testing"
)

// record is too large to share an allocation with its neighbors, so that each one is freed on its own.
type record struct {
	held int64
	_    [32]byte
}

func newRecord() *record { return &record{} }

func TestRegistryKeepsARecordThatIsInUse(t *testing.T) {
	var registry Registry[string, record]
	first := registry.Get("alice", newRecord)
	first.held = 7
	registry.Get("bob", newRecord)
	runtime.GC()

	if all := registry.All(); len(all) != 1 || all[0] != first {
		t.Errorf("All returned %d records, want only alice's", len(all))
	}
	if second := registry.Get("alice", newRecord); second != first {
		t.Errorf("alice got a new record that holds %d, want the one that holds 7", second.held)
	}
}

func TestG07RegistryDoesNotGrowWithUsersThatComeAndGo(t *testing.T) {
	const usersPerCollection = 100
	var registry Registry[int, record]
	for user := range 50 * usersPerCollection {
		registry.Get(user, newRecord)
		if user%usersPerCollection == 0 {
			runtime.GC()
		}
	}
	if keys := len(registry.records); keys > 2*usersPerCollection {
		t.Errorf("the registry has %d keys, want at most %d", keys, 2*usersPerCollection)
	}
}
