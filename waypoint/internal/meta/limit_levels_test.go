package meta

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// baseLevelLimits names the limits that every build knows. Never add to this list.
var baseLevelLimits = []string{
	"max-messages", "max-bytes", "max-age", "max-in-flight", "max-deliveries", "ack-timeout", "redelivery-delay", "max-redelivery-delay",
	"max-active-consumers", "keep-dropped", "keep-dropped-bytes", "last-value", "priority-delivery", "expires-after",
}

// laterLimits gives the feature level that introduces each other limit, as in "max-rate": storage.MaxRateLevel.
var laterLimits = map[string]uint32{}

// model.DecodeLimits ignores the limits that it does not know. During an upgrade, an older replica would therefore lose a new limit
// without an error, and differ from the other replicas. So meta's leader must refuse a new limit until the cluster has its level.
func TestG12NewLimitNeedsAFeatureLevel(t *testing.T) {
	for _, field := range model.LimitFields() {
		t.Run(field.Name, func(t *testing.T) {
			level := uint32(storage.BaseFeatureLevel)
			if !slices.Contains(baseLevelLimits, field.Name) {
				level = laterLimits[field.Name]
				if level <= storage.BaseFeatureLevel || level > storage.FeatureLevel {
					t.Fatalf(`the limit %s has no valid feature level in laterLimits; see "A limit" in ARCHITECTURE.md`, field.Name)
				}
				if field.Default != model.Unlimited && field.Default != model.Off {
					t.Errorf("the built-in default would set the limit at any level; use Unlimited or Off")
				}
				useLimit(t, field, level-1, func(request string, err error) {
					if want := fmt.Sprint("feature level ", level); err == nil || !strings.Contains(err.Error(), want) {
						t.Errorf("at level %d, %s returned the error %v, want one that names %s", level-1, request, err, want)
					}
				})
			}
			useLimit(t, field, level, func(request string, err error) {
				if err != nil {
					t.Errorf("at level %d, %s failed: %v", level, request, err)
				}
			})
		})
	}
}

// useLimit starts a cluster at a feature level, sets the limit in several kinds of request, and passes the results to check.
func useLimit(t *testing.T, field model.LimitField, level uint32, check func(request string, err error)) {
	var limits model.Limits
	*field.At(&limits) = map[model.Unit]uint64{model.Count: 10, model.Bytes: 1 << 20, model.Millis: 60_000, model.Switch: model.On}[field.Unit]
	atLevel := func(c *Config) { c.FeatureLevel = func() uint32 { return level } }
	inCluster(t, 1, atLevel, func(t *testing.T, c *cluster) {
		attach := attachRequest("by-client", "orders", c.routers[0])
		attach.Identity.Shared = true // some limits are not allowed on an exclusive subscription
		attach.Limits = limits.Encode()
		check("an attach", send(c.sim, c.client, attach))

		_, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Name: "by-operator", Address: "orders", Shared: true, Limits: limits.Encode()})
		check("a creation", err)

		check("a queue's creation", send(c.sim, c.client, &pb.OpenQueueRequest{Address: "jobs", AutoCreate: true, Limits: limits.Encode()}))

		plain, err := c.meta.Create(c.ctx, &pb.CreateSubscriptionRequest{Name: "plain", Address: "orders", Shared: true})
		if err != nil {
			t.Fatal(err)
		}
		_, err = c.meta.Set(c.ctx, &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Id: plain.Id}, Limits: limits.Encode()})
		check("a change of limits", err)

		setPolicy := func(policy model.Policy) error {
			_, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: policy.Encode()})
			return err
		}
		check("a policy's default", setPolicy(model.Policy{Default: model.Rule{Defaults: limits}}))
		if field.HasCap() {
			check("a policy's cap", setPolicy(model.Policy{Default: model.Rule{Caps: limits}}))
		}
	})
}
