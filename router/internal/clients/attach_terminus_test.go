package clients_test

import (
	"context"
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// The attach response omits the terminus features that direct links do not support (2.6.3).
func TestDirectTerminusKeepsOnlySupportedFeatures(t *testing.T) {
	source := amqp.Source{Address: "news", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireLinkDetach,
		Timeout: 60, DistributionMode: "move",
		DynamicNodeProperties: map[amqp.Symbol]any{"lifetime-policy": 1}, Filter: amqp.FilterSet{{}},
		DefaultOutcome: amqp.Released{}, Outcomes: []amqp.Symbol{"amqp:accepted:list"},
		Capabilities: []amqp.Symbol{"topic"}}
	want := amqp.Source{Address: "news", ExpiryPolicy: amqp.ExpireLinkDetach, DistributionMode: "copy",
		DefaultOutcome: amqp.Released{}, Outcomes: []amqp.Symbol{"amqp:accepted:list"}, Capabilities: []amqp.Symbol{"topic"}}
	if got, filter, err := clients.DirectSource(&source); err != nil || filter != nil || !reflect.DeepEqual(*got, want) {
		t.Errorf("source %+v, selector %v, %v", got, filter, err)
	}
	source.DefaultOutcome = amqp.Declared{}
	if got, _, _ := clients.DirectSource(&source); got.DefaultOutcome != nil {
		t.Errorf("default-outcome %v", got.DefaultOutcome)
	}
	selector := func(v any) amqp.FilterSet {
		return amqp.FilterSet{{Name: "other"}, {Name: "mine", Descriptor: amqp.FilterSelectorName, Value: v}}
	}
	source.Filter = selector("a = 1")
	if got, filter, err := clients.DirectSource(&source); err != nil || filter.String() != "a = 1" ||
		!reflect.DeepEqual(got.Filter, source.Filter[1:]) {
		t.Errorf("filters %v, selector %v, %v", got.Filter, filter, err)
	}
	for _, invalid := range []any{"a =", 1} {
		source.Filter = selector(invalid)
		if _, _, err := clients.DirectSource(&source); err == nil || err.Condition != amqp.ErrCondInvalidField {
			t.Errorf("selector %v: got %v, want amqp:invalid-field", invalid, err)
		}
	}
	target := amqp.Target{Address: "news", Durable: amqp.DurabilityConfiguration, ExpiryPolicy: amqp.ExpireNever, Timeout: 60,
		Capabilities: []amqp.Symbol{"topic"}}
	if got := clients.DirectTarget(&target); !reflect.DeepEqual(*got,
		amqp.Target{Address: "news", ExpiryPolicy: amqp.ExpireLinkDetach, Capabilities: []amqp.Symbol{"topic"}}) {
		t.Errorf("target %+v", *got)
	}
}

func TestG11UnknownLinkPropertiesAreRefused(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		s := Session(t, Start(t, WithJobs(store.Balanced))[0])
		wantRefusal := func(key string, err error) {
			t.Helper()
			refused, _ := errors.AsType[*goamqp.Error](err)
			if refused == nil || refused.Condition != goamqp.ErrCondInvalidField || refused.Info["property"] != key {
				t.Errorf("%s: got %v, want amqp:invalid-field that names the property", key, err)
			}
		}
		for _, key := range []string{"posthouse:subscripton", "posthouse:max-messages", "posthouse:producer"} {
			_, err := s.NewReceiver(Background(t), "news", &goamqp.ReceiverOptions{Properties: map[string]any{key: "1"}})
			wantRefusal(key, err)
		}
		for _, key := range []string{"posthouse:producr", "posthouse:subscription"} {
			_, err := s.NewSender(Background(t), "news", &goamqp.SenderOptions{Properties: map[string]any{key: "1"}})
			wantRefusal(key, err)
		}
		if _, err := s.NewSender(Background(t), "news", &goamqp.SenderOptions{Properties: map[string]any{"vendor:x": "1"}}); err != nil {
			t.Errorf("another vendor's property: %v", err)
		}
	})
}

func TestG11UnsupportedSourceFeaturesAreRefused(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		s := Session(t, Start(t, WithJobs(store.Balanced))[0])
		for name, test := range map[string]struct {
			address string
			options goamqp.ReceiverOptions
		}{
			"selector": {"jobs", goamqp.ReceiverOptions{Filters: []goamqp.LinkFilter{goamqp.NewSelectorFilter("x = 1")}}},
			"browser":  {"jobs", goamqp.ReceiverOptions{SourceDistributionMode: goamqp.SourceDistributionModeCopy}},
		} {
			_, err := s.NewReceiver(Background(t), test.address, &test.options)
			var refused *goamqp.Error
			if !errors.As(err, &refused) || refused.Condition != goamqp.ErrCondNotImplemented {
				t.Errorf("%s: got %v, want amqp:not-implemented", name, err)
			}
		}
	})
}

// The response has the client's spelling of the address, and only the capabilities that apply to it.
func TestG11AttachResponseReportsWhatIsInForce(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := NewQueueStore(store.Queue)
		st.Distributions["jobs"] = store.Balanced
		r := Start(t, func(c *router.Config) { c.Store = st })[0]
		for _, test := range []struct {
			source amqp.Source
			want   []amqp.Symbol
		}{
			{amqp.Source{Address: "/news", Capabilities: []amqp.Symbol{"topic", "temporary-queue", "x"}}, []amqp.Symbol{"topic"}},
			{amqp.Source{Address: "/news", Capabilities: []amqp.Symbol{"x"}, ExpiryPolicy: amqp.ExpireNever}, nil},
			{amqp.Source{Address: "/a", Capabilities: []amqp.Symbol{"queue", "x"}}, []amqp.Symbol{"queue"}},
			{amqp.Source{Address: "/jobs", Capabilities: []amqp.Symbol{"queue", "topic"}}, nil},
		} {
			desired := []amqp.Symbol{"SHARED-SUBS", "topic"}
			got := attachResponse(t, r, amqp.Attach{Name: "l", Source: &test.source, DesiredCapabilities: desired})
			if got.Source.Address != test.source.Address || !slices.Equal(got.Source.Capabilities, test.want) ||
				len(got.OfferedCapabilities) > 0 {
				t.Errorf("for %+v: got %+v, offered %v", test.source, got.Source, got.OfferedCapabilities)
			}
		}
	})
}

// levelStore is a store below or at feature level 3, in which "through" is a waypoint address.
type levelStore struct {
	*FakeStore
	keepsBacklogs bool
}

func (s levelStore) KeepsBacklogs() bool { return s.keepsBacklogs }

func (s levelStore) Brokered(address string) store.BrokerMode {
	if address == "through" {
		return model.BrokerWaypoint
	}
	return ""
}

func TestG19DurableAloneNeedsLevelThreeAndNoBroker(t *testing.T) {
	shared := []amqp.Symbol{"shared"}
	for name, test := range map[string]struct {
		keepsBacklogs bool
		source        amqp.Source
		want          string
	}{
		"topic at level 2":    {false, amqp.Source{Address: "news"}, "none"},
		"shared at level 2":   {false, amqp.Source{Address: "news", Capabilities: shared}, "volatile"},
		"timeout at level 2":  {false, amqp.Source{Address: "news", Timeout: 60}, "durable"},
		"topic at level 3":    {true, amqp.Source{Address: "news"}, "durable"},
		"shared at level 3":   {true, amqp.Source{Address: "news", Capabilities: shared}, "durable"},
		"waypoint at level 3": {true, amqp.Source{Address: "through"}, "none"},
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			st, _ := DurableStore()
			requests, subscribe := make(chan store.SubscribeRequest, 1), st.OnSubscribe
			st.OnSubscribe = func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
				requests <- r
				return subscribe(r, c)
			}
			r := Start(t, func(c *router.Config) { c.Store = levelStore{st, test.keepsBacklogs} })[0]
			test.source.Durable = amqp.DurabilityUnsettledState
			attachResponse(t, r, amqp.Attach{Name: "l", Source: &test.source})
			got := "durable"
			if len(requests) == 0 {
				got = "none"
			} else if (<-requests).Volatile {
				got = "volatile"
			}
			if got != test.want {
				t.Errorf("subscription: got %s, want %s", got, test.want)
			}
		})
	}
}

func TestG11MisusedPatternsAreRefused(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		s := Session(t, Start(t, WithJobs(store.Balanced))[0])
		want := func(err error, condition goamqp.ErrCond, text string) {
			t.Helper()
			refused, _ := errors.AsType[*goamqp.Error](err)
			if refused == nil || refused.Condition != condition || !strings.Contains(refused.Description, text) {
				t.Errorf("got %v, want %s with %q", err, condition, text)
			}
		}
		for _, expiry := range []goamqp.ExpiryPolicy{goamqp.ExpiryPolicyLinkDetach, goamqp.ExpiryPolicyNever} {
			_, err := s.NewReceiver(Background(t), "a.#.b", &goamqp.ReceiverOptions{SourceExpiryPolicy: expiry})
			want(err, goamqp.ErrCondInvalidField, "# must be the last segment")
			_, err = s.NewReceiver(Background(t), "a.*", &goamqp.ReceiverOptions{SourceExpiryPolicy: expiry, SourceCapabilities: []string{"queue"}})
			want(err, goamqp.ErrCondNotAllowed, "cannot be a queue")
		}
		_, err := s.NewReceiver(Background(t), "_temp/#", nil)
		want(err, goamqp.ErrCondNotAllowed, "never match temporary addresses")
		for _, capabilities := range [][]string{nil, {"queue"}} {
			_, err = s.NewSender(Background(t), "a.*", &goamqp.SenderOptions{TargetCapabilities: capabilities})
			want(err, goamqp.ErrCondNotAllowed, "cannot publish to the pattern")
		}
		anonymous, err := s.NewSender(Background(t), "", nil)
		if err != nil {
			t.Fatal(err)
		}
		err = anonymous.Send(Background(t), &goamqp.Message{Properties: &goamqp.MessageProperties{To: new("a.#")}, Value: 1}, nil)
		want(err, goamqp.ErrCondNotAllowed, "cannot publish to the pattern")
	})
}

// attachResponse attaches a receiver, and returns the router's attach.
func attachResponse(t *testing.T, r *Router, a amqp.Attach) *amqp.Attach {
	t.Helper()
	l, err := DialClient(t, r).StartReceiver(a, endpointtest.ReceiverOptions{Credit: 1})
	if err != nil {
		t.Fatal(err)
	}
	response, err := l.Attached(Background(t))
	if err != nil {
		t.Fatal(err)
	}
	return response
}

func TestBadAttachesAreRefused(t *testing.T) {
	for name, test := range map[string]struct {
		attach func(ctx context.Context, s *goamqp.Session) error
		want   goamqp.ErrCond
	}{
		"reserved address": {func(ctx context.Context, s *goamqp.Session) error {
			_,
				err := s.NewSender(ctx, "$waypoint/1", nil)
			return err
		}, goamqp.ErrCondNotFound},
		"no address": {func(ctx context.Context, s *goamqp.Session) error { _, err := s.NewReceiver(ctx, "", nil); return err },
			goamqp.ErrCondInvalidField},
		"durable without a waypoint": {func(ctx context.Context, s *goamqp.Session) error {
			_, err := s.NewReceiver(ctx, "a",
				&goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicyNever, SourceDurability: goamqp.DurabilityUnsettledState})
			return err
		}, goamqp.ErrCondNotImplemented},
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			r := Start(t, Plain)[0]
			var e *goamqp.Error
			err := test.attach(Background(t), Session(t, r))
			if !errors.As(err, &e) || e.Condition != test.want {
				t.Errorf("got %v, want %s", err, test.want)
			}
		})
	}
}
