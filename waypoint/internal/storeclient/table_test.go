package storeclient

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
)

// A pattern makes its addresses durable whether it is in the table's base or in its changes, until it is removed.
func TestG02PatternsMakeAddressesDurable(t *testing.T) {
	policy := &model.Policy{Rules: []model.Rule{{Pattern: "a.rpc.#", Distribution: model.Balanced}}}
	policy.Prepare()
	table := new(addressTable)
	table.setPolicy(policy)
	table = table.withSnapshot(&tableUpdate{add: []string{"a.#", "b.*"}})
	want := func(stored map[string]bool) {
		t.Helper()
		for address, want := range stored {
			if got := table.stores(address); got != want {
				t.Errorf("stores(%q) = %v", address, got)
			}
		}
	}
	want(map[string]bool{"a": true, "a.x.y": true, "a.rpc.x": false, "b.x": true, "b.x.y": false, "c.x": false})
	table = table.withDelta(&tableUpdate{add: []string{"c.*"}, del: []string{"b.*"}})
	want(map[string]bool{"a.x": true, "b.x": false, "c.x": true})
	for i := range 2 * mergeThreshold {
		table = table.withDelta(&tableUpdate{add: []string{fmt.Sprint("d.", i, ".*")}})
	}
	table = table.withDelta(&tableUpdate{add: []string{"b.*"}, del: []string{"c.*"}})
	want(map[string]bool{"a.x": true, "b.x": true, "c.x": false, "d.0.x": true, "d.127.x": true, "d.128.x": false})
	if n := testing.AllocsPerRun(10, func() { table.stores("d.1.x") }); n != 0 {
		t.Errorf("a lookup allocates %v times", n)
	}
}

// A router refuses the addresses of a full pattern itself, so that live subscribers get no copy of a rejected message.
func TestRouterRefusesTheAddressesOfAFullPattern(t *testing.T) {
	full := &amqp.Error{}
	all, _ := selector.Parse("TRUE")
	s := new(shard)
	s.updateRefusals(s.pressure, func(r *refusals) {
		r.addresses.update(&refusedView{address: "a.*", err: full})
		r.selected.update(&refusedView{address: "b.#", selector: all, err: full})
	})
	for address, want := range map[string][2]bool{"a.x": {true, false}, "a.x.y": {}, "b.x.y": {false, true}} {
		if a := s.admit(address); [2]bool{a.Err == full, a.Check != nil} != want {
			t.Errorf("%s: got %+v", address, a)
		}
	}
}
