// Package policy checks the policies that are shipped as examples.
package policy

import (
	"os"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// The addresses are those that oslo.messaging makes (amqp1_driver/addressing.py) with its defaults, with and without a virtual host.
func TestOpenStack(t *testing.T) {
	text, err := os.ReadFile("openstack.yaml")
	if err != nil {
		t.Fatal(err)
	}
	p, err := config.ReadPolicy("openstack.yaml", text)
	if err != nil {
		t.Fatal(err)
	}
	if err := meta.CheckPolicy(&p.Policy); err != nil {
		t.Fatal(err)
	}
	for address, want := range map[string]rpc.AddressPolicy{
		"openstack.org/om/notify/anycast/nova/notifications.info":             {Kept: true},
		"openstack.org/om/notify/anycast/cell-1/nova/versioned_notifications": {Kept: true},
		"openstack.org/om/rpc/multicast/nova/compute":                         {Distribution: rpc.Multicast},
		"openstack.org/om/rpc/unicast/nova/compute/host-1.example.com":        {Distribution: rpc.Closest},
		"openstack.org/om/rpc/anycast/cell-1/neutron/q-plugin":                {Distribution: rpc.Balanced},
		"unicast.nova.conductor":                                              {Distribution: rpc.Balanced},
		"exclusive.nova.compute.host-1.example.com":                           {Distribution: rpc.Closest},
		"broadcast.nova.compute.all":                                          {Distribution: rpc.Multicast},
		"orders":                                                              {},
	} {
		got := *p.For(address)
		if got.Pattern = ""; got != want {
			t.Errorf("%s: %+v, want %+v", address, got, want)
		}
	}
}
