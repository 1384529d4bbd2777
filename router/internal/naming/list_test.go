package naming

import (
	"cmp"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/store"
)

func TestListSpellings(t *testing.T) {
	for spelling, subscription := range map[string]string{"/a.y, a.x": "", "topic://a.y,/topic/a.x": "", "a.y,a.x::s": "s"} {
		if a, err := ParseSource(spelling, true); err != nil || a.Name != "a.x,a.y" || a.Subscription != subscription {
			t.Errorf("%s: got %+v, %v", spelling, a, err)
		}
	}
	if a, err := ParseSource("orders::a,b", false); err != nil || a.Name != "orders" || a.Subscription != "a,b" {
		t.Errorf("a subscription name with a comma: got %+v, %v", a, err)
	}
	for spelling, want := range map[string]string{
		"left,queue://right": "cannot contain a queue", "a,b::s,c": "comma after", "a,": "empty", ",": "empty", "$events.a,$x": "reserved",
		"a,b.#.c": "last segment", "a,b": "cannot publish", strings.Repeat("a,", 64) + "a": "65 elements", "topic://a,b.>": "wildcard",
		"/topic/a%2Cb": "not a queue", "a,/topic/b%2Cc": "not a queue", "queue://a,queue://b": "not a queue",
	} {
		a, err := ParseSource(spelling, true)
		if err = cmp.Or(err, CheckAddress(a.Name), CheckPublishable(a.Name)); err == nil || !strings.Contains(err.Description, want) {
			t.Errorf("%s: got %v, want %q", spelling, err, want)
		}
	}
}

func TestQueueNameIsNeverAList(t *testing.T) {
	for _, spelling := range []string{"/queues/b%2C%20a", "/queues/b, a", "queue://b, a", "b, a::b, a"} {
		if a, err := ParseSource(spelling, true); err != nil || a.Name != "b$2C a" || a.Type != store.QueueType {
			t.Errorf("%s: got %+v, %v", spelling, a, err)
		}
	}
	// A plain name is left to the caller, who knows whether it is a queue's.
	if a, err := ParseSource("b,,a,", false); err != nil || a.Name != "b$2C$2Ca$2C" || !a.HasComma {
		t.Errorf("a plain name: got %+v, %v", a, err)
	}
	for _, spelling := range []string{"a.#,b", "a, topic://b", "topic://a,b"} {
		if a, err := ParseAddress(spelling); err == nil {
			t.Errorf("%s: got %+v, want an error", spelling, a)
		}
	}
}
