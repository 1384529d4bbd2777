package meta

import (
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// describeSizes prints max-messages, max-bytes, max-age and the overflow mode.
func describeSizes(l model.Limits) string {
	return fmt.Sprint(model.Count.FormatLimit(l.MaxMessages), " ", model.Bytes.FormatLimit(l.MaxBytes), " ",
		model.Millis.FormatLimit(l.MaxAgeMS), " ", l.Overflow.Format())
}

func TestG19ALimitThatNoOneSetDoesNotExist(t *testing.T) {
	policy := &model.Policy{
		Rules: []model.Rule{
			{Pattern: "sized/#", Defaults: model.Limits{MaxBytes: mib}},
			{Pattern: "capped/#", Caps: model.Limits{MaxMessages: 50}},
			{Pattern: "lossy/#", Defaults: model.Limits{Overflow: model.OverflowDropNewest}},
			{Pattern: "work/#", DeadLetterAddress: "failed"},
		},
		Users: []model.UserRule{{Name: "tenant", MaxBytes: 8 << 30}},
	}
	policy.Prepare()
	noSize := model.Limits{MaxBytes: model.Unlimited}
	for name, c := range map[string]struct {
		request limitsRequest
		want    string
	}{
		"subscription":         {limitsRequest{address: "a"}, "none none none none"},
		"queue":                {limitsRequest{address: "a", queue: "a"}, "none none none reject"},
		"bound queue":          {limitsRequest{address: "capped/x", queue: "a", bound: true}, "none none none none"},
		"dead-letter queue":    {limitsRequest{address: "failed", queue: "failed"}, "none none none none"},
		"only an age":          {limitsRequest{address: "a", client: model.Limits{MaxAgeMS: 1000}}, "none none 1s none"},
		"above the former cap": {limitsRequest{address: "a", client: model.Limits{MaxBytes: 200 << 30}}, "none 200GiB none drop-oldest"},
		"a default":            {limitsRequest{address: "sized/x"}, "none 1MiB none drop-oldest"},
		"a cap":                {limitsRequest{address: "capped/x"}, "50 none none drop-oldest"},
		"a chosen mode":        {limitsRequest{address: "lossy/x"}, "none none none drop-newest"},
		"a mode for one part":  {limitsRequest{address: "a,lossy/x"}, "none none none none"},
		"a client's none":      {limitsRequest{address: "sized/x", client: noSize}, "none none none drop-oldest"},
		"an operator's none":   {limitsRequest{address: "sized/x", operator: noSize, client: noSize}, "none none none none"},
		"a forbidden reject":   {limitsRequest{address: "a", client: model.Limits{Overflow: model.OverflowReject}}, "none none none none"},
		"a quota":              {limitsRequest{address: "a", payer: "tenant"}, "none 1GiB none drop-oldest"},
		"none under a quota":   {limitsRequest{address: "a", payer: "tenant", operator: noSize}, "none none none drop-oldest"},
		"not durable":          {limitsRequest{address: "a", volatile: true}, "100000 1GiB 7d drop-oldest"},
	} {
		if got := describeSizes(c.request.limits(policy)); got != c.want {
			t.Errorf("%s: got the limits %q, want %q", name, got, c.want)
		}
	}
}

func TestG18DeclaredQueueWithAnOperatorsLimitsDoesNotExpire(t *testing.T) {
	queue := limitsRequest{address: "jobs", queue: "jobs"}
	if got := queue.limits(new(model.Policy)).ExpiresAfter(); got != defaultQueueExpiry {
		t.Errorf("without limits, the queue expires after %v", got)
	}
	if got := queue.withOperator(model.Limits{MaxDeliveries: 5}).limits(new(model.Policy)).ExpiresAfter(); got != 0 {
		t.Errorf("the queue forgets the operator's limits after %v", got)
	}
}

// Existing backlogs and histories keep the limits of release 0.1.0 until the upgrade is finished, and then lose them without any
// request. A leader that has not heard of the new level does not bring them back.
func TestG19FinishedUpgradeRemovesTheBuiltinLimits(t *testing.T) {
	var level atomic.Uint32
	level.Store(storage.SafeDefaultsLevel - 1)
	inCluster(t, 1, func(c *Config) { c.FeatureLevel = level.Load }, func(t *testing.T, c *cluster) {
		setPolicy := func(retainAgeMS uint64) {
			policy := model.Policy{Rules: []model.Rule{{Pattern: "orders", RetainAgeMS: retainAgeMS}}}
			if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: policy.Encode()}); err != nil {
				t.Fatal(err)
			}
		}
		setPolicy(1000)
		created, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Name: "billing", Address: "orders"})
		if err != nil {
			t.Fatal(err)
		}
		limits := func() string {
			s := c.machine().sub(created.Id)
			return fmt.Sprint(describeSizes(s.Limits), ", ", s.Limits.KeepDropped(), ", ", describeSizes(c.machine().retentions()[0].Limits))
		}
		if got, want := limits(), "100000 1GiB 7d drop-oldest, 24h0m0s, none 1GiB 1s drop-oldest"; got != want {
			t.Errorf("before the upgrade: got %q, want %q", got, want)
		}

		level.Store(storage.SafeDefaultsLevel)
		c.until("the limits are gone", func() bool { return limits() == "none none none none, 96h0m0s, none none 1s drop-oldest" })
		_, err = c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{
			Name: "blocker", Address: "orders", Limits: model.Limits{Overflow: model.OverflowReject}.Encode(),
		})
		wantRefused(t, err, amqp.ErrCondInvalidField, "does not allow reject")

		level.Store(storage.SafeDefaultsLevel - 1)
		setPolicy(2000)
		if got, want := limits(), "none none none none, 96h0m0s, none none 2s drop-oldest"; got != want {
			t.Errorf("with an outdated level: got %q, want %q", got, want)
		}
	})
}
