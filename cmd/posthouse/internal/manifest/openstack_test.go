package manifest

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint"
)

// The addresses are those that oslo.messaging makes (amqp1_driver/addressing.py) with its defaults, with and without a
// virtual host, and those of deploy/openstack (addresses.py).
func TestOpenStackPolicyCoversTheDriversAddresses(t *testing.T) {
	text, err := os.ReadFile(filepath.Join(testenv.Root(), "deploy/policy/openstack.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	p, err := ReadPolicy("openstack.yaml", text)
	if err != nil {
		t.Fatal(err)
	}
	if err := p.Check(); err != nil {
		t.Fatal(err)
	}
	sized := model.Limits{MaxMessages: 100_000, MaxBytes: 1 << 30}
	forAWeek := sized.Or(model.Limits{MaxAgeMS: 7 * 86_400_000})
	dropOldest := model.Limits{Overflow: model.OverflowDropOldest}
	notifications := model.Rule{Type: model.Queue, Defaults: forAWeek.Or(dropOldest)}
	requests := model.Rule{Type: model.Queue, Defaults: forAWeek}
	claims := model.Rule{Type: model.Queue, Defaults: sized.Or(dropOldest)}
	for address, want := range map[string]model.Rule{
		"openstack.org/om/notify/anycast/nova/notifications.info":             notifications,
		"openstack.org/om/notify/anycast/cell-1/nova/versioned_notifications": notifications,
		"openstack.org/om/rpc/multicast/nova/compute":                         {Distribution: model.Multicast},
		"openstack.org/om/rpc/unicast/nova/compute/host-1.example.com":        {Distribution: model.Closest},
		"openstack.org/om/rpc/anycast/cell-1/neutron/q-plugin":                {Distribution: model.Balanced},
		"openstack.org/om/notify/queue/_/notifications.info":                  notifications,
		"openstack.org/om/rpc/queue/_/nova/compute.host-1.example.com":        requests,
		"openstack.org/om/rpc/claims/_/nova":                                  claims,
		"openstack.org/om/rpc/fanout/_/compute":                               {Distribution: model.Multicast, Defaults: forAWeek},
		"unicast.nova.conductor":                                              {Distribution: model.Balanced},
		"exclusive.nova.compute.host-1.example.com":                           {Distribution: model.Closest},
		"broadcast.nova.compute.all":                                          {Distribution: model.Multicast},
		"orders":                                                              {},
	} {
		got := *p.For(address)
		if got.Pattern = ""; got != want {
			t.Errorf("%s: %+v, want %+v", address, got, want)
		}
	}
	shards := map[int]bool{}
	exchanges := []string{"nova", "neutron", "cinder", "glance", "keystone", "heat", "manila", "octavia"}
	for _, exchange := range exchanges {
		shards[waypoint.Slot(p.Namespace("openstack.org/om/rpc/queue/_/"+exchange+"/scheduler"))%3] = true
	}
	if len(shards) != 3 {
		t.Errorf("the request queues are in %d of 3 shards", len(shards))
	}
}
