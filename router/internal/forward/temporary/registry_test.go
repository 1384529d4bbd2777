package temporary_test

import (
	"runtime"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// create returns a new address without consumers, and the link that has created it.
func create(t *testing.T, r *forwardtest.Router, lifetime uint64, capabilities ...amqp.Symbol) (string, endpoint.Link) {
	t.Helper()
	link := r.NewSender("").AtRouter
	properties := map[amqp.Symbol]any{"lifetime-policy": amqp.Described{Descriptor: lifetime, Value: []any{}}}
	address, _, err := r.Temporaries.Create(link, "", properties, capabilities)
	forwardtest.Equal(t, "error", err, nil)
	return address, link
}

func TestG07RegistryForgetsADeletedAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		address, creator := create(t, r, amqp.CodeDeleteOnClose)
		queue := weak.Make(r.Temporaries.Queue(address))
		r.Temporaries.SetRemoteLinked("b", address, true)

		r.Temporaries.Detach(address, creator)
		r.WantAnnounced(address + " deleted to=b")
		forwardtest.Equal(t, "exists", r.Temporaries.Exists(address), false)
		forwardtest.Equal(t, "a new link attaches", r.Temporaries.Attach(address, creator), false)
		forwardtest.Equal(t, "addresses in the table", r.Table.Len(), 0)
		runtime.GC()
		forwardtest.Equal(t, "the queue is in memory", queue.Value() != nil, false)
		r.Publish(address, "late")[0].WantResults(delivery.NoReceiver)
	})
}

func TestAddressLastsUntilItsLastLinkIfAsked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		address, creator := create(t, r, amqp.CodeDeleteOnNoLinks)
		c := r.Subscribe(address, 0)
		r.Temporaries.Detach(address, creator)
		forwardtest.Equal(t, "exists without its creator", r.Temporaries.Exists(address), true)
		c.Disconnect()
		forwardtest.Equal(t, "exists without links", r.Temporaries.Exists(address), false)
	})
}

func TestUnreachableRouterKeepsAnAddressForTenSeconds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		address, creator := create(t, r, amqp.CodeDeleteOnNoLinks)
		r.Temporaries.SetRemoteLinked("b", address, true)
		r.Temporaries.Detach(address, creator)
		r.Temporaries.MarkStale("b", time.Now())
		r.Tick(19)
		forwardtest.Equal(t, "exists before the timeout", r.Temporaries.Exists(address), true)
		r.Tick(1)
		forwardtest.Equal(t, "exists after the timeout", r.Temporaries.Exists(address), false)
	})
}

func TestOwnerHearsOfTheFirstLinkAndOfTheLast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		address := naming.NewTemporary("b", false)
		first, second := r.NewSender("").AtRouter, r.NewSender("").AtRouter
		r.Temporaries.Attach(address, first)
		r.Temporaries.Attach(address, second)
		r.Temporaries.Detach(address, first)
		r.WantAnnounced(address + " linked=true to=b")
		r.Temporaries.Detach(address, second)
		r.WantAnnounced(address + " linked=false to=b")
		r.Temporaries.WithLinksTo("b", func(names []string) { forwardtest.Equal(t, "addresses remembered", len(names), 0) })
	})
}

func TestTemporaryTopicKeepsNothingAndCopiesToAll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		address, _ := create(t, r, amqp.CodeDeleteOnClose, "temporary-topic")
		r.Publish(address, "early")[0].WantResults(delivery.Accepted)
		first, second := r.Subscribe(address, 10), r.Subscribe(address, 10)
		r.Publish(address, "x")
		first.Want("x")
		second.Want("x")
	})
}
