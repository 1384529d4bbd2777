package offline

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestProgressWithoutATerminalPrintsOccasionalLines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		p := NewProgress(&out, "verifying", 4<<20)
		p.Add(1 << 20)
		time.Sleep(ProgressLineInterval)
		p.Set(2 << 20)
		p.Add(1 << 20)
		p.Finish()
		if want := "verifying: 2MiB of about 4MiB\n"; out.String() != want {
			t.Errorf("printed %q, want %q", &out, want)
		}
	})
}
