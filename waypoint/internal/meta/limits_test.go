package meta

import (
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func TestOverCapErrorNamesTheCap(t *testing.T) {
	policy := &model.Policy{Rules: []model.Rule{{Pattern: "a/*", Caps: model.Limits{MaxMessages: 10, MaxBytes: 1 << 30, MaxAgeMS: 60_000}}}}
	_, adjusted := policy.Resolve("a/b", model.Limits{MaxMessages: 11, MaxBytes: 2 << 30, MaxAgeMS: model.Unlimited, Overflow: model.OverflowReject})
	err := errOverCap(adjusted)
	if err.Condition != string(amqp.ErrCondInvalidField) || err.Info["max-messages"] != "10" {
		t.Errorf("%+v", err)
	}
	for _, want := range []string{`max-messages 11 is not allowed: the policy of "a/*" caps it at 10`, "max-bytes 2GiB is not allowed", "at 1GiB", "max-age none is not allowed", "at 1m;", "overflow reject", "does not allow reject"} {
		if !strings.Contains(err.Description, want) {
			t.Errorf("%q does not contain %q", err.Description, want)
		}
	}
}

func TestG18LoweredRequestIsLoggedOnce(t *testing.T) {
	var mu sync.Mutex
	var logged strings.Builder
	config := func(c *Config) {
		c.Logger = slog.New(slog.NewTextHandler(logWriter(func(b []byte) {
			mu.Lock()
			defer mu.Unlock()
			logged.Write(b)
		}), nil))
	}
	inCluster(t, 1, config, func(t *testing.T, c *cluster) {
		setCap := func(maxMessages uint64) {
			c.setPolicy(model.Policy{
				Default:     model.Rule{Caps: model.Limits{MaxMessages: maxMessages}},
				DefaultUser: model.UserCaps{MaxBytes: 2 << 30},
			})
		}
		attach := func(requested model.Limits) (id uint64) {
			t.Helper()
			in := attachRequest("billing", "orders", c.routers[0])
			in.Limits = requested.Encode()
			out, err := callMeta[*pb.OpenResponse](c.sim, c.client, in)
			if err != nil {
				t.Fatal(err)
			}
			return out.Sub
		}
		wantLoggedOnce := func(text string) {
			t.Helper()
			mu.Lock()
			defer mu.Unlock()
			if n := strings.Count(logged.String(), text); n != 1 {
				t.Errorf("%q is in the log %d times, want once:\n%s", text, n, &logged)
			}
		}
		setCap(100)
		id := attach(model.Limits{MaxMessages: 500})
		attach(model.Limits{MaxMessages: 500})
		attach(model.Limits{MaxMessages: 500, MaxBytes: 3 << 30})
		wantLoggedOnce(`limit=max-messages requested=500 granted=100 remedy="to allow more, raise max-messages in the policy`)
		wantLoggedOnce("limit=max-bytes requested=3GiB granted=2GiB")

		setCap(50)
		c.until("the limits follow the policy", func() bool { return c.machine().sub(id).Limits.MaxMessages == 50 })
		attach(model.Limits{MaxMessages: 500})
		wantLoggedOnce("limit=max-messages requested=500 granted=50 ")
		wantLoggedOnce("limit=max-bytes")
	})
}

func TestNonDurableSubscriptionsReportOnlyWhatACapHasLowered(t *testing.T) {
	granted := model.Limits{MaxMessages: 100, KeepDroppedMS: model.Off}.Encode()
	reader := &pb.SubscriptionInfo{Volatile: true, Limits: granted, RequestedLimits: model.Limits{MaxMessages: model.Unlimited}.Encode()}
	if got := LoweredRequests(reader); got != nil {
		t.Errorf("reader: got %v, want nothing", got)
	}
	requested := model.Limits{MaxMessages: 500, KeepDroppedMS: 60_000}.Encode()
	shared := &pb.SubscriptionInfo{Volatile: true, Shared: true, Limits: granted, RequestedLimits: requested}
	if got := LoweredRequests(shared); len(got) != 1 || got[0].Limit != "max-messages" {
		t.Errorf("shared subscription: got %v, want only max-messages", got)
	}
}

func TestStoredDeadLetterChainBlocksOnlyChangesOfAddressRules(t *testing.T) {
	policy := model.Policy{Rules: []model.Rule{
		{Pattern: "work", Type: model.Queue, DeadLetterAddress: "retry"},
		{Pattern: "retry", Type: model.Queue, DeadLetterAddress: "work"},
	}}
	stored := policy
	inCluster(t, 1, func(c *Config) { c.Seed.Policy = stored }, func(t *testing.T, c *cluster) {
		policy.DefaultUser.MaxSubscriptions = 10
		c.setPolicy(policy)

		policy.Default.Unrouted = model.UnroutedRelease
		wantRefused(t, send(c.sim, c.client, &pb.SetPolicyRequest{Policy: policy.Encode()}), amqp.ErrCondInvalidField, "redelivery-delay")
	})
}

func TestG11ForbiddenOverflowModeIsRefused(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		allowReject := func(allow bool) {
			policy := model.Policy{Default: model.Rule{AllowReject: allow}}
			if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: policy.Encode()}); err != nil {
				t.Fatal(err)
			}
		}
		request := func(name string) *pb.OpenRequest {
			in := attachRequest(name, "orders", c.routers[0])
			in.Limits = model.Limits{Overflow: model.OverflowReject}.Encode()
			return in
		}
		wantRefused := func(in *pb.OpenRequest, remedy string) {
			t.Helper()
			if _, err := callMeta[*pb.OpenResponse](c.sim, c.client, in); err == nil || !strings.Contains(err.Error(), remedy) {
				t.Fatalf("got %v, want a refusal with %q", err, remedy)
			}
		}
		wantMode := func(in *pb.OpenRequest, want model.Overflow) (id uint64) {
			t.Helper()
			out, err := callMeta[*pb.OpenResponse](c.sim, c.client, in)
			if got := rpc.Limits(out.GetLimits()).Overflow; err != nil || got != want {
				t.Fatalf("got %v (%v), want %v", got, err, want)
			}
			return out.Sub
		}
		wantRefused(request("billing"), "allow-reject: true")

		allowReject(true)
		id := wantMode(request("billing"), model.OverflowReject)
		reader := request("reader")
		reader.Identity = &pb.Identity{Owner: "anna", Name: model.ReaderPrefix + "x", Volatile: true}
		wantRefused(reader, "subscribe durably")

		allowReject(false)
		wantRefused(request("billing"), "allow-reject: true")
		edgeFailover := request("billing")
		edgeFailover.Reattach = true
		wantMode(edgeFailover, model.OverflowDropOldest)

		set := &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Id: id, AnyOwner: true}, Limits: model.Limits{Overflow: model.OverflowSuspend}.Encode()}
		if _, err := callMeta[*pb.SubscriptionInfo](c.sim, c.client, set); err != nil {
			t.Fatal(err)
		}
		wantMode(request("billing"), model.OverflowSuspend)
	})
}

func TestG18SetLimitsRefusesWhatANonDurableSubscriptionCannotHave(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		in := attachRequest("l", "a", c.routers[0])
		in.Identity = &pb.Identity{Owner: "anna", Name: "workers", Shared: true, Volatile: true}
		out, err := callMeta[*pb.OpenResponse](c.sim, c.client, in)
		if err != nil {
			t.Fatal(err)
		}
		set := &pb.SetLimitsRequest{Ref: &pb.SubscriptionRef{Id: out.Sub, AnyOwner: true}, Limits: model.Limits{KeepDroppedMS: 60_000}.Encode()}
		if _, err := callMeta[*pb.SubscriptionInfo](c.sim, c.client, set); err == nil || !strings.Contains(err.Error(), "is not durable") {
			t.Errorf("setting keep-dropped returned %v, want a refusal", err)
		}
	})
}

func TestPolicyDifferencesNameTheKeys(t *testing.T) {
	one := model.Rule{Pattern: "a", Isolated: model.IsolatedRefuse, Caps: model.Limits{MaxBytes: 1}}
	other := model.Rule{Pattern: "a", Caps: model.Limits{MaxBytes: 2}, Defaults: model.Limits{MaxAgeMS: 1}}
	for _, c := range []struct {
		name string
		a, b model.Policy
		want []string
	}{
		{"same", model.Policy{Rules: []model.Rule{one}}, model.Policy{Rules: []model.Rule{one}}, nil},
		{"keys", model.Policy{Rules: []model.Rule{one}}, model.Policy{Rules: []model.Rule{other}},
			[]string{`"a" max-bytes`, `"a" default-max-age`, `"a" isolated`}},
		{"patterns", model.Policy{Rules: []model.Rule{{Pattern: "x"}}}, model.Policy{Rules: []model.Rule{{Pattern: "y"}}},
			[]string{`"x" is only in this node's configuration`, `"y" is only in the cluster`}},
		{"order is irrelevant", model.Policy{Rules: []model.Rule{{Pattern: "x"}, {Pattern: "y"}}}, model.Policy{Rules: []model.Rule{{Pattern: "y"}, {Pattern: "x"}}},
			nil},
		{"default", model.Policy{Default: model.Rule{Unrouted: model.UnroutedRelease}}, model.Policy{}, []string{"default unrouted"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got := policyDifferences(&c.a, &c.b); !slices.Equal(got, c.want) {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

func TestLossReportIsBounded(t *testing.T) {
	counts := []*pb.AddressCount{{Address: strings.Repeat("x", maxNameBytes+1), Messages: 7}}
	for i := range 1000 {
		counts = append(counts, &pb.AddressCount{Address: strings.Repeat("y", 1000), Messages: uint64(i)})
	}
	other := uint64(1)
	bounded := boundReport(counts, &other)
	sum, bytes := other, 0
	for _, c := range bounded {
		sum += c.Messages
		bytes += len(c.Address)
	}
	if sum != 1+7+999*1000/2 || bytes > maxReportBytes || len(bounded) < 100 || bounded[0].Messages != 999 {
		t.Errorf("got %d messages in total and %d addresses of %d bytes, the first with %d messages", sum, len(bounded), bytes, bounded[0].Messages)
	}
}

func days(n uint64) uint64 { return n * 24 * 60 * 60 * 1000 }
