package pressure

import (
	"testing"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func TestMemoryLevelsHaveHysteresis(t *testing.T) {
	m := NewMemory(400, 800)
	for _, step := range []struct {
		used int64
		want rpc.Level
	}{{300, rpc.LevelOK}, {301, rpc.LevelWarn}, {201, rpc.LevelWarn}, {200, rpc.LevelOK},
		{400, rpc.LevelWarn}, {401, rpc.LevelLow}, {301, rpc.LevelLow}, {300, rpc.LevelWarn}, {801, rpc.LevelFull}, {701, rpc.LevelFull},
		{700, rpc.LevelLow}, {800, rpc.LevelLow}, {801, rpc.LevelFull}, {0, rpc.LevelOK}} {
		m.used.Store(step.used)
		if got := m.Level(); got != step.want {
			t.Errorf("at %d bytes: got level %v, want %v", step.used, got, step.want)
		}
	}
}
