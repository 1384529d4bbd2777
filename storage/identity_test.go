package storage

import (
	"testing"
	"time"
)

func TestIncarnationIncreasesWhenClockGoesBack(t *testing.T) {
	ahead := time.Date(2030, 1, 1, 1, 0, 0, 0, time.UTC)
	var f identityFile
	f.start(ahead)
	first := f.Identity
	f.start(ahead.Add(-time.Hour))
	if second := f.Identity; second.Incarnation <= first.Incarnation || second.Epoch != first.Epoch+1 {
		t.Errorf("%+v after %+v", second, first)
	}
	// A replacement directory has only the clock to go by.
	var other identityFile
	if other.start(ahead.Add(time.Minute)); other.Incarnation <= f.Incarnation {
		t.Errorf("%d after %d", other.Incarnation, f.Incarnation)
	}
}
