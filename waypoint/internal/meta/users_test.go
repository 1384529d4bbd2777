package meta

import (
	"fmt"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// UsageOf and the metrics report the same usage.
func TestUsageOfAndTheMetricsReportTheSameUsage(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		policy := model.Policy{DefaultUser: model.UserCaps{MaxSubscriptions: 4},
			Users: []model.UserRule{{Name: "anna", MaxBytes: 10 * mib}, {Name: "idle"}, {Name: "free", MaxSubscriptions: model.Unlimited}}}
		c.capUsers(policy.UserPolicy)
		for i, owner := range []string{"anna", "anna", "anna", "bela", "free"} {
			if _, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Owner: owner, Name: fmt.Sprint("s", i), Address: "a", Limits: model.Limits{MaxBytes: 3 * mib}.Encode()}); err != nil {
				t.Fatal(err)
			}
		}
		if err := c.meta.Drop(c.ctx, &pb.SubscriptionRef{Name: "s4", AnyOwner: true}); err != nil {
			t.Fatal(err)
		}
		list, err := c.meta.List(c.ctx, &pb.ListSubscriptionsRequest{AnyOwner: true})
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, u := range UsageOf(&policy, list.Subscriptions) {
			got = append(got, fmt.Sprintf("%s %d %d", u.Name, u.Subscriptions, u.MaxBytes/mib))
		}
		if want := "anna 3 9, bela 1 3, free 0 0, idle 0 0"; strings.Join(got, ", ") != want {
			t.Errorf("got %q, want %q", got, want)
		}
		if got, want := strings.Join(userSeries(t, c.machine())[:4], ", "),
			"max-bytes anna 0.9, max-subscriptions anna 0.75, max-subscriptions bela 0.25, queues anna 0"; got != want {
			t.Errorf("got metrics %q, want %q", got, want)
		}
	})
}

// The number of series is bounded, and no user name can break a scrape.
func TestUserSeriesAreBounded(t *testing.T) {
	m := &Machine{policy: &model.Policy{DefaultUser: model.UserCaps{MaxSubscriptions: 1000, MaxBytes: 1000}}}
	m.accounts.charge(Operator, usage{subs: 5000})
	for i := range 1000 {
		m.accounts.byUser[fmt.Sprintf("u%03d", i)] = usage{subs: uint64(i), low: 5}
	}
	m.accounts.byUser["x\xff"], m.accounts.byUser["x\xfe"] = usage{subs: 2000}, usage{subs: 2000, high: 1}
	if n := len(userSeries(t, m)); n != 6*(topUsers-1) {
		t.Errorf("got %d series", n)
	}
}

// userSeries scrapes the user metrics, and returns the cap, user and value of each series.
func userSeries(t *testing.T, m *Machine) (list []string) {
	t.Helper()
	r := prometheus.NewPedanticRegistry()
	r.MustRegister(newUserMetrics(m))
	families, err := r.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		for _, x := range f.GetMetric() {
			list = append(list, fmt.Sprint(x.GetLabel()[0].GetValue(), " ", x.GetLabel()[1].GetValue(), " ", x.GetGauge().GetValue()))
		}
	}
	return list
}
