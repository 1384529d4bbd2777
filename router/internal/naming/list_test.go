package naming

import (
	"cmp"
	"strings"
	"testing"
)

func TestListSpellings(t *testing.T) {
	for spelling, subscription := range map[string]string{"/a.y, a.x": "", "topic://a.y,/topic/a.x": "", "a.y,a.x::s": "s"} {
		if a, err := ParseAddress(spelling); err != nil || a.Name != "a.x,a.y" || a.Subscription != subscription {
			t.Errorf("%s: got %+v, %v", spelling, a, err)
		}
	}
	if a, err := ParseAddress("orders::a,b"); err != nil || a.Name != "orders" || a.Subscription != "a,b" {
		t.Errorf("a subscription name with a comma: got %+v, %v", a, err)
	}
	for spelling, want := range map[string]string{
		"queue://left,right": "cannot be a queue", "a,b::s,c": "comma after", "a,": "empty", ",": "empty", "$events.a,$x": "reserved",
		"a,b.#.c": "last segment", "a,b": "cannot publish", strings.Repeat("a,", 64) + "a": "65 elements", "topic://a,b.>": "wildcard",
		"/topic/a%2Cb": "comma in its name", "a,/topic/b%2Cc": "comma in its name",
	} {
		a, err := ParseAddress(spelling)
		if err = cmp.Or(err, CheckAddress(a.Name), CheckPublishable(a.Name)); err == nil || !strings.Contains(err.Description, want) {
			t.Errorf("%s: got %v, want %q", spelling, err, want)
		}
	}
}
