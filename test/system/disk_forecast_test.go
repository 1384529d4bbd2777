package system

import (
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Nobody consumes a subscription whose max-bytes exceeds the disks. A burst raises no condition, but steady growth does, until the
// subscription gets a limit that the disks can hold.
func TestG19StatusForecastsTheDiskAndNamesTheBacklog(t *testing.T) {
	t.Parallel()
	var log logBuffer
	inVirtualTime(t, &log, func(t *testing.T) {
		s := startSimulation(t, 1, &log)
		defer s.close()
		isClear := func(view admin.Cluster) bool { return len(view.Conditions) == 0 }
		awaitView(t, s, "the start", isClear)
		api, audit := s.Admin(FirstMember), admin.SubscriptionRef{Name: "audit", Owner: "admin"}
		tooLarge := model.Limits{MaxBytes: 100 << 30}
		applied, err := api.Apply(t.Context(), admin.ApplyRequest{Manifest: admin.Manifest{
			Sections:      []string{admin.SectionSubscriptions, admin.SectionQueues},
			Subscriptions: []admin.CreateSubscriptionRequest{{Name: audit.Name, Owner: audit.Owner, Address: "events", Limits: tooLarge}},
			Queues:        []admin.ManifestQueue{{Address: "jobs", Limits: tooLarge}},
		}})
		for _, backlog := range []string{"subscription audit", "queue jobs"} {
			if want := backlog + ": max-bytes (100GiB) exceeds the disk volume"; !strings.Contains(fmt.Sprint(applied.Warnings), want) {
				t.Fatalf("apply returned %+v, %v; want the warning %q", applied, err, want)
			}
		}
		for _, name := range s.Members() {
			s.machine(name).disk.SetFree(200 << 20)
		}
		const bytesPerSecond = 400 << 10
		publishAtOnce := func(bytes int) {
			const size = 50 << 10
			for range bytes / size {
				must(t, s, (*admin.Client).Publish, admin.PublishRequest{Address: "events", Text: strings.Repeat("x", size)})
			}
		}
		publish := func(seconds int) {
			for range seconds {
				publishAtOnce(bytesPerSecond)
				time.Sleep(time.Second)
			}
		}
		conditions := func() []admin.Condition {
			return awaitView(t, s, "publishing", func(admin.Cluster) bool { return true }).Conditions
		}

		publish(1)
		time.Sleep(10 * time.Second)
		publishAtOnce(4 << 20)
		for range 10 {
			time.Sleep(2 * time.Second)
			if got := conditions(); len(got) > 0 {
				t.Fatalf("a burst has raised %v", got)
			}
		}

		publish(25)
		if got := conditions(); len(got) != 1 || got[0].Kind != admin.DiskFilling || got[0].Subscription != audit.Name {
			t.Fatalf("steady growth has raised %v, want one forecast that names the backlog", got)
		}
		metrics, err := s.Metrics(t.Context(), FirstMember)
		if !strings.Contains(metrics, `posthouse_cluster_conditions{kind="disk-filling",severity="warning"} 1`) {
			t.Errorf("the metric does not show the condition (error: %v)", err)
		}
		shown, err := api.Subscription(t.Context(), audit)
		const diskWarn = 96 << 20 // as in the nodes' configuration
		want := float64(s.machine(FirstMember).disk.Free()-diskWarn) / bytesPerSecond
		if got := shown.Summary(); got.Limit != "disk" || math.Abs(got.TimeToLimitSeconds-want) > want/5 {
			t.Errorf("the next limit is %q in %.0f s (error: %v), want the disk in %.0f s", got.Limit, got.TimeToLimitSeconds, err, want)
		}

		must(t, s, (*admin.Client).SetLimits, admin.SetLimitsRequest{SubscriptionRef: audit, Limits: model.Limits{MaxBytes: 30 << 20}})
		publish(6)
		if got := conditions(); len(got) > 0 {
			t.Errorf("a backlog that its own limit will stop has raised %v", got)
		}
	})
}
