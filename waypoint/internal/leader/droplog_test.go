package leader

import (
	"log/slog"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

// warnings collects the lines of a log that report an early erasure.
type warnings chan string

func (w warnings) Write(p []byte) (int, error) {
	if line := string(p); strings.Contains(line, "erased early") {
		w <- line
	}
	return len(p), nil
}

func TestG17EarlyErasureIsLoggedOnce(t *testing.T) {
	const ample = math.MaxUint64
	for shortage, c := range map[string]struct{ disk, extents, quota uint64 }{
		"":       {ample, ample, ample}, // only the subscription's own limit erases messages
		"disk":   {0, ample, ample},
		"memory": {ample, 0, ample},
		"quota":  {ample, ample, 200},
	} {
		logged := make(warnings, 100)
		configure := func(cfg *Config) {
			cfg.Logger = slog.New(slog.NewTextHandler(logged, nil))
			cfg.DropAllowance = func() *DropAllowance {
				return &DropAllowance{Bytes: c.disk, RecoverableExtents: c.extents, ClosedExtents: ample}
			}
			cfg.DropQuota = func(string) uint64 { return c.quota }
		}
		withShard(t, configure, func(t *testing.T, ts *testShard) {
			ts.subscribe("orders", model.Limits{MaxMessages: 1, KeepDroppedMS: 3_600_000, KeepDroppedBytes: 1000})
			router := ts.connect("r1", 1)
			for range 3 {
				router.publishN("orders", bodySet{count: 20, size: 36})
				time.Sleep(5 * time.Second)
			}
			if want := min(len(shortage), 1); len(logged) != want {
				t.Fatalf("short of %q: got %d warnings, want %d", shortage, len(logged), want)
			}
			if shortage != "" {
				if line := <-logged; !strings.Contains(line, "subscription=s1") || !strings.Contains(line, "short-of="+shortage) {
					t.Errorf("short of %s: got the warning %s", shortage, line)
				}
			}
		})
	}
}
