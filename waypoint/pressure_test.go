package waypoint

import (
	"testing"

	"github.com/posthouse/posthouse/storage"
)

// Every disk space level maps to the pressure level of the same name.
func TestDiskLevels(t *testing.T) {
	for _, l := range []storage.SpaceLevel{storage.SpaceOK, storage.SpaceWarn, storage.SpaceLow, storage.SpaceFull} {
		if got := diskLevel(l).String(); got != l.String() {
			t.Errorf("got pressure level %s, want %s", got, l)
		}
	}
}
