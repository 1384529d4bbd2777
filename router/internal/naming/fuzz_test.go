package naming

import (
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// FuzzAddress passes a client's spelling through the checks of an attach.
func FuzzAddress(f *testing.F) {
	for _, seed := range []string{
		"a", "b.#, /a.*,a", "topic://a,b::name", "queue://a,b", "/queues/a%2Cb", "/topic/a,/topic/b",
		"amqp://[::1]:5672/a,b", "a,,$b", "a::b,c",
	} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, spelling string) {
		testenv.LimitCost(t, len(spelling))
		a, err := ParseSource(spelling, true)
		if err != nil || CheckAddress(a.Name) != nil {
			return
		}
		if err := model.CheckList(a.Name); err != nil {
			t.Errorf("%q is accepted as %q, but: %v", spelling, a.Name, err)
		}
		for element := range model.Elements(a.Name) {
			if err := CheckAddress(element); err != nil {
				t.Errorf("%q is accepted, but its element %q is not: %v", spelling, element, err)
			}
		}
	})
}
