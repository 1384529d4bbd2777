package storage_test

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/prometheus/client_golang/prometheus"
)

func TestMetricsAreRegisteredOnceAndRemovedOnClose(t *testing.T) {
	reg := prometheus.NewPedanticRegistry()
	fs := storagetest.New()
	fs.SetFree(100 << 20)
	cfg := storagetest.Config(t, fs, "data")
	cfg.Registerer = reg
	s := open(t, cfg)
	must(t, s.Log(1).Append(entry(1)))
	seedState(t, s, 1)
	got := gather(t, reg)
	for _, want := range []string{
		"posthouse_storage_fsync_seconds{class=segment}", "posthouse_storage_commit_seconds{db=log}",
		"posthouse_storage_commit_seconds{db=state}",
		"posthouse_storage_disk_bytes{db=log}", "posthouse_storage_log_bytes",
		"posthouse_storage_disk_free_bytes", "posthouse_storage_memory_budget_bytes",
	} {
		if got[want] <= 0 {
			t.Errorf("%s is %v", want, got[want])
		}
	}
	for _, want := range []string{
		"posthouse_storage_write_stalls_total", "posthouse_storage_space_level", "posthouse_storage_reserve_bytes",
	} {
		if _, ok := got[want]; !ok {
			t.Errorf("%s is missing", want)
		}
	}
	if _, err := storage.Open(t.Context(), func() storage.Config {
		other := storagetest.Config(t, storagetest.New(), "data")
		other.Registerer = reg
		return other
	}()); err == nil {
		t.Error("a second Store registered the same metrics")
	}
	if len(gather(t, reg)) < len(got) {
		t.Error("the failed Open unregistered the first Store's metrics")
	}
	must(t, s.Close())
	if left := gather(t, reg); len(left) != 0 {
		t.Errorf("still registered after Close: %v", left)
	}
}

// The committed bytes reflect the batches, regardless of when tables are written.
func TestMetricsCountCommittedBytes(t *testing.T) {
	reg := prometheus.NewPedanticRegistry()
	cfg := storagetest.Config(t, storagetest.New(), "data")
	cfg.Registerer = reg
	s := open(t, cfg)
	st, err := s.State(1)
	must(t, err)
	const size, overhead = 10_000, 200 // allowance for keys and batch overhead
	grown := func(db string, commit func()) {
		t.Helper()
		name := "posthouse_storage_committed_bytes_total{db=" + db + "}"
		before := gather(t, reg)[name]
		commit()
		if n := gather(t, reg)[name] - before; n < size || n > size+overhead {
			t.Errorf("a commit of %d bytes to the %s counts as %v", size, db, n)
		}
	}
	grown("log", func() { must(t, s.Log(1).Append([]storage.Entry{{Index: 1, Term: 1, Data: make([]byte, size)}})) })
	grown("state", func() {
		b := st.NewBatch()
		b.Set([]byte("key"), make([]byte, size))
		must(t, b.Commit(1))
	})
	must(t, s.Close())
}

// gather returns all metric values by name. For a histogram it returns the count.
func gather(t *testing.T, reg *prometheus.Registry) map[string]float64 {
	t.Helper()
	families, err := reg.Gather()
	must(t, err)
	all := make(map[string]float64)
	for _, f := range families {
		for _, m := range f.GetMetric() {
			name := f.GetName()
			for _, l := range m.GetLabel() {
				name += fmt.Sprintf("{%s=%s}", l.GetName(), l.GetValue())
			}
			all[name] = m.GetCounter().GetValue() + m.GetGauge().GetValue() + float64(m.GetHistogram().GetSampleCount())
		}
	}
	return all
}
