package storeclient

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestFullListRefusesEachOfItsAddresses(t *testing.T) {
	full := &amqp.Error{}
	r := refusals{
		topics:   map[string]*amqp.Error{"a.x,a.y.#": full},
		selected: map[string]refusedSelectors{"a.s,a.y.1": {{}}, "a.s,a.t": {{}}},
	}
	r.index()
	for address, want := range map[string]*amqp.Error{"a.x": full, "a.y.1": full, "a.s": nil} {
		if got := r.errorFor(address); got != want {
			t.Errorf("%s: got %v, want %v", address, got, want)
		}
	}
	if got := len(r.selectorsFor("a.s")); got != 2 {
		t.Errorf("got %d selectors, want those of both lists", got)
	}
}
