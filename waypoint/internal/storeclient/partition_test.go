package storeclient

import (
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func (w *harness) waitPartitioned() {
	w.t.Helper()
	w.wait("the partition", func() bool { return w.client.Status().Partitioned })
}

// wantRejected checks that publishes to the addresses wait and are then rejected.
func (w *harness) wantRejected(addresses ...string) {
	w.t.Helper()
	for _, address := range addresses {
		a := w.client.Admit(address)
		if a.Kind != store.Wait || a.Timeout == 0 || a.Err.Info[infoReason] != "no-quorum" {
			w.t.Errorf("%s: admitted without a quorum: %+v", address, a)
		}
	}
}

// crashImage returns a directory with the files that a crash at this moment would leave.
func crashImage(t *testing.T, dir string) string {
	image, err := os.MkdirTemp(filepath.Dir(dir), "crash")
	for _, name := range []string{tableFile, lossFile} {
		if content, missing := os.ReadFile(filepath.Join(dir, name)); err == nil && missing == nil {
			err = os.WriteFile(filepath.Join(image, name), content, 0o600)
		}
	}
	if err != nil {
		t.Error(err)
	}
	return image
}

// The router crashes at the moment when it acknowledges an epoch, and restarts without a quorum.
func TestG01RestartWithoutQuorumUsesThePersistedTable(t *testing.T) {
	dir, image := t.TempDir(), ""
	run(t, Config{Dir: dir}, func(t *testing.T, w *harness) {
		w.meta.policy = model.Policy{Rules: []model.Rule{{Pattern: "jobs", Type: model.Queue}}}
		w.waitLeased()
		w.meta.set(func() {
			epoch := w.meta.epoch + 1
			w.meta.onRenew = func(r *pb.RenewLease) {
				if r.AckedEpoch == epoch && image == "" {
					image = crashImage(t, dir)
				}
			}
		})
		w.meta.setDurable([]string{"orders", "alerts.#"}, nil)
		w.wait("the acknowledgement", func() bool { return image != "" })
	})
	run(t, Config{Dir: image}, func(t *testing.T, w *harness) {
		w.waitPartitioned()
		w.wantRejected("orders", "jobs", "alerts.disk")
		if a := w.client.Admit("news"); a.Kind != store.Direct || !a.Partitioned {
			t.Errorf("news: %+v", a)
		}
		w.waitLeased() // this meta has an older epoch and no addresses
		if a := w.client.Admit("orders"); a.Kind != store.Direct || a.Partitioned {
			t.Errorf("the persisted table outlived the first lease: %+v", a)
		}
	})
}

func TestG01RouterWithoutAValidTableRejectsUntilLeased(t *testing.T) {
	for name, damage := range map[string]func(path string) error{
		"missing": os.Remove,
		"empty":   func(path string) error { return os.Truncate(path, 0) },
		"corrupt": func(path string) error {
			content, _ := os.ReadFile(path)
			content[len(content)/2] ^= 1
			return os.WriteFile(path, content, 0o600)
		},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{Dir: t.TempDir()}
			run(t, cfg, func(t *testing.T, w *harness) { w.waitLeased() })
			if err := damage(filepath.Join(cfg.Dir, tableFile)); err != nil {
				t.Fatal(err)
			}
			run(t, cfg, func(t *testing.T, w *harness) {
				w.waitPartitioned()
				w.wantRejected("news")
				w.waitLeased()
				if v := w.admit("news"); v != store.Direct {
					t.Errorf("with a lease: %v", v)
				}
			})
		})
	}
}

// A router that cannot write its table deletes the old one and keeps its lease.
func TestG10FailedTableWriteDeletesTheOldTableAndIsRetried(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, tableFile)
	exists := func() bool { _, err := os.Stat(path); return err == nil }
	run(t, Config{Dir: dir}, func(t *testing.T, w *harness) {
		w.waitLeased()
		if err := os.MkdirAll(filepath.Join(path+".new", "blocker"), 0o700); err != nil {
			t.Fatal(err)
		}
		w.meta.setDurable([]string{"orders"}, nil)
		w.wait("the acknowledgement", func() bool { return w.meta.ackedEpoch() == w.meta.epoch })
		if exists() {
			t.Error("an outdated table is still on disk")
		}
		if err := os.RemoveAll(path + ".new"); err != nil {
			t.Fatal(err)
		}
		w.wait("the retry", exists)
	})
}

func TestG02LossIsReportedAfterRestart(t *testing.T) {
	dir, image := t.TempDir(), ""
	run(t, Config{Dir: dir}, func(t *testing.T, w *harness) {
		w.waitLeased()
		w.fabric.Partition("r", "b")
		w.waitPartitioned()
		w.wait("the first publish", func() bool { return w.client.CountPartitioned("news") })
		image = crashImage(t, dir)
		w.client.CountPartitioned("news")
	})
	for _, c := range []struct {
		dir        string
		messages   uint64
		incomplete bool
	}{{dir, 2, false}, {image, 1, true}} {
		run(t, Config{Dir: c.dir}, func(t *testing.T, w *harness) {
			w.waitLeased()
			w.wait("the report", func() bool { return len(w.meta.reports) == 1 })
			want := []*pb.AddressCount{{Address: "news", Messages: c.messages}}
			if r := w.meta.reports[0]; !slices.EqualFunc(r.Counts, want,
				func(a, b *pb.AddressCount) bool { return proto.Equal(a, b) }) || r.Incomplete != c.incomplete || r.Period != 0 {
				t.Errorf("reported %+v, want %v, incomplete: %t", r, want, c.incomplete)
			}
		})
		if _, err := os.Stat(filepath.Join(c.dir, lossFile)); err == nil {
			t.Error("the report would be sent again after the next restart")
		}
	}
}

func TestG02EdgeStateSurvivesCrash(t *testing.T) {
	dir := t.TempDir()
	run(t, Config{}, func(t *testing.T, w *harness) {
		cfg := Config{Hub: w.hub("edge"), Incarnation: 1, Dir: dir, Logger: slog.New(slog.DiscardHandler)}
		e := OpenEdgeState(cfg)
		if e.Policies() != nil {
			t.Error("a new edge has policies")
		}
		if err := e.SetPolicies((&model.Policy{Rules: []model.Rule{{Pattern: "jobs", Type: model.Queue}}}).Encode()); err != nil {
			t.Fatal(err)
		}
		e.SetDurable("orders", true)
		e.SetDurable("news", true)
		e.SetDurable("news", false)
		w.wait("the first publish", func() bool { return e.CountPartitioned("news") })
		synctest.Wait()
		cfg.Dir, cfg.Incarnation = crashImage(t, dir), 2
		e.Close()

		e = OpenEdgeState(cfg)
		defer e.Close()
		if p, err := model.DecodePolicy(e.Policies()); err != nil || !p.For("jobs").IsQueue() || !e.Durable("orders") || e.Durable("news") {
			t.Errorf("policies %s (%v), orders durable: %t, news: %t", e.Policies(), err, e.Durable("orders"), e.Durable("news"))
		}
		w.waitLeased()
		w.wait("the report", func() bool { return len(w.meta.reports) == 1 })
		if r := w.meta.reports[0]; r.Router != "edge" || r.Incarnation != 1 || !r.Incomplete || len(r.Counts) != 1 {
			t.Errorf("reported %+v", r)
		}
	})
}

// A publish without a subscriber is not rejected while meta may only be changing its leader.
func TestG04UnmatchedPublishIsNotRejectedInTheGracePeriod(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.waitLeased()
		w.meta.depose()
		w.waitPartitioned()
		if a := w.client.Admit("news"); a.Timeout < 4*time.Second {
			t.Errorf("right after the lease ended: %+v", a)
		}
		advance(w.client.cfg.LeaderTimeout)
		if a := w.client.Admit("news"); !a.Partitioned || a.Timeout != 0 || a.Err.Info[infoReason] != "no-quorum" {
			t.Errorf("after the grace period: %+v", a)
		}
	})
}
