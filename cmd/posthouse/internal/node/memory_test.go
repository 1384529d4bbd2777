package node

import (
	"log/slog"
	"math"
	"runtime/debug"
	"strings"
	"testing"
)

func TestLimitMemoryLeavesHeadroomAndKeepsAnExistingLimit(t *testing.T) {
	before := debug.SetMemoryLimit(math.MaxInt64)
	defer debug.SetMemoryLimit(before)
	LimitMemory(800 << 20)
	if got := debug.SetMemoryLimit(-1); got != 700<<20 {
		t.Errorf("got a memory limit of %d, want 700 MiB", got)
	}
	LimitMemory(80 << 20) // the existing limit takes precedence
	if got := debug.SetMemoryLimit(-1); got != 700<<20 {
		t.Errorf("the existing limit was changed to %d", got)
	}
}

func TestMemtableSize(t *testing.T) {
	for memory, want := range map[int64]int64{192 << 20: 4 << 20, 1 << 30: 4 << 20, 64 << 30: 4 << 20} {
		cfg := load(t)
		cfg.Memory = memory
		if got := storageConfig(cfg, slog.Default(), nil).StateMemory; got != want {
			t.Errorf("memory %d: got a memtable of %d, want %d", memory, got, want)
		}
	}
}

func TestG07MemoryFitsTheContainer(t *testing.T) {
	for _, c := range []struct {
		args                 []string
		machine, limit, want int64 // MiB
		warns                bool
	}{
		{limit: 8192, want: 1024},
		{machine: 2048, limit: 2048, want: 1024},
		{machine: 16384, limit: 16384, want: 4096},
		{machine: 65536, limit: 5120, want: 4096},
		{machine: 65536, limit: 320, want: 256},
		{args: []string{"--memory", "1GiB"}, machine: 65536, limit: 65536, want: 1024},
		{limit: 320, want: 256},
		{limit: 200, want: 192},
		{limit: 128, want: 192, warns: true},
		{args: []string{"--memory", "256MiB"}, limit: 256, want: 256},
		{args: []string{"--memory", "1GiB"}, limit: 256, want: 1024, warns: true},
	} {
		var log strings.Builder
		cfg := load(t, c.args...)
		fitMemory(cfg, hostMemory{machine: c.machine << 20, available: c.limit << 20}, slog.New(slog.NewTextHandler(&log, nil)))
		if cfg.Memory != c.want<<20 || strings.Contains(log.String(), "level=WARN") != c.warns {
			t.Errorf("%+v: memory is %d MiB, log %q", c, cfg.Memory>>20, log.String())
		}
	}
}

func TestG07ConnectionsFitTheMemory(t *testing.T) {
	for args, want := range map[string]int{
		"": 10000, "--memory=4GiB": 40000, "--memory=272MiB": 2048, "--memory=272MiB --amqp.max-connections=5000": 5000,
	} {
		cfg := load(t, strings.Fields(args)...)
		if fitMemory(cfg, hostMemory{available: 8 << 30}, slog.New(slog.DiscardHandler)); cfg.AMQP.MaxConnections != want {
			t.Errorf("%q: %d connections, want %d", args, cfg.AMQP.MaxConnections, want)
		}
	}
}

func TestG07LinksFitTheMemory(t *testing.T) {
	for args, want := range map[string]int{
		"": 50000, "--memory=4GiB": 200000, "--memory=260MiB": 10240, "--memory=260MiB --amqp.max-node-links=60000": 60000,
	} {
		cfg := load(t, strings.Fields(args)...)
		if fitMemory(cfg, hostMemory{available: 8 << 30}, slog.New(slog.DiscardHandler)); cfg.AMQP.MaxNodeLinks != want {
			t.Errorf("%q: %d links, want %d", args, cfg.AMQP.MaxNodeLinks, want)
		}
	}
}
