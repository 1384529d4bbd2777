package publisher_test

import (
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// hubStore has one subscription, and leaves the results of its publishes to the test.
type hubStore struct {
	store.NoStore
	subscribed string
	publishes  chan store.Publish
}

func newHubStore(r *forwardtest.Router, subscribed string) *hubStore {
	st := &hubStore{subscribed: subscribed, publishes: make(chan store.Publish, credit)}
	r.Publishers.SetStore(st)
	return st
}

func (st *hubStore) Admit(address string) store.Admission {
	if address == st.subscribed {
		return store.Admission{Kind: store.Durable}
	}
	return store.Admission{Kind: store.Direct}
}

func (st *hubStore) WatchPattern(pattern string, _ []string) func() bool {
	return func() bool { return model.Subscribes(pattern, st.subscribed) }
}

func (st *hubStore) Publish(p store.Publish) {
	if p.Tail != nil {
		p.Tail.Close()
	}
	st.publishes <- p
}

func (st *hubStore) commitNext() { (<-st.publishes).Receipt.Done(store.Result{Kind: store.Committed}) }

// attachRule attaches a rule that forwards all addresses.
func attachRule(r *forwardtest.Router, permissions *auth.Permissions) *forwardtest.Sender {
	return r.NewSenderWith("", forwardtest.SenderOptions{
		Permissions: permissions, Properties: map[amqp.Symbol]any{wire.PropForwardSource: "site", wire.PropForwardPattern: "#"},
	})
}

func forwarded(address, name string, size int) *endpoint.Outgoing {
	stamp := model.Stamp{Subscription: 1, Number: 1}
	m := amqp.Message{
		DeliveryAnnotations:   amqp.Map{{Key: wire.AnnotationStamp, Value: stamp.Append(nil)}, {Key: wire.AnnotationAddress, Value: address}},
		ApplicationProperties: amqp.Map{{Key: "name", Value: name}},
		Data:                  [][]byte{make([]byte, size)},
	}
	return &endpoint.Outgoing{Tail: m.Append(nil)}
}

func TestG03ForwardedStreamDoesNotOvertakeAMessageThatAwaitsTheStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		st := newHubStore(r, "news")
		c, rule := r.Subscribe("news", 10), attachRule(r, nil)
		rule.Transfer(forwarded("news", "small", 0))
		rule.Transfer(forwarded("news", "stream", 2*forwardtest.ReadAhead))
		c.Want()

		st.commitNext()
		st.commitNext()
		c.Want("small", "stream")
	})
}

func TestRuleWaitsForASubscriptionThatItMaySendTo(t *testing.T) {
	state := auth.NewState()
	state.Roles["site"] = &auth.Role{Send: []string{"site1.#"}, Forward: []string{"site1.#"}}
	state.Users["site"] = &auth.User{Roles: []string{"site"}}
	guard := auth.NewGuard(auth.Config{Required: true})
	if err := guard.Update(state.Encode(), true); err != nil {
		t.Fatal(err)
	}
	for subscribed, want := range map[string]string{"site2.alarm": "rejected", "site1.alarm": "accepted"} {
		synctest.Test(t, func(t *testing.T) {
			r := forwardtest.New(t)
			newHubStore(r, subscribed)
			r.Subscribe("site1.temperature", 10)
			rule := attachRule(r, guard.User("site"))
			rule.Transfer(forwarded("site1.temperature", "x", 0))
			rule.WantOutcomes(want)
		})
	}
}
