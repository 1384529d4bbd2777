package storeclient

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestFullListRefusesEachOfItsAddresses(t *testing.T) {
	full := &amqp.Error{}
	var r refusals
	r.addresses.update(&refusedView{address: "a.x,a.y.#", err: full})
	r.selected.update(&refusedView{address: "a.s,a.y.1", err: full})
	r.selected.update(&refusedView{address: "a.s,a.t", err: full})
	// Another list with a.x fills up, and then has room again.
	r.addresses.update(&refusedView{address: "a.x,a.z", err: full})
	r.addresses.update(&refusedView{address: "a.x,a.z"})
	for address, want := range map[string]*amqp.Error{"a.x": full, "a.y.1": full, "a.s": nil, "a.z": nil} {
		if _, got := r.lookUp(address); got != want {
			t.Errorf("%s: got %v, want %v", address, got, want)
		}
	}
	if got, _ := r.lookUp("a.s"); len(got) != 2 {
		t.Errorf("got %d selectors, want those of both lists", len(got))
	}
}
