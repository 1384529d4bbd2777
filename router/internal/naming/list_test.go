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
	for spelling, want := range map[string]string{
		"queue://left,right": "cannot be a queue", "a::s,b": "comma after", "a,": "empty", ",": "empty", "$events.a,$x": "reserved",
		"a,b.#.c": "last segment", "a,b": "cannot publish", strings.Repeat("a,", 64) + "a": "65 elements", "topic://a,b.>": "wildcard",
	} {
		a, err := ParseAddress(spelling)
		if err = cmp.Or(err, CheckAddress(a.Name), CheckPublishable(a.Name)); err == nil || !strings.Contains(err.Description, want) {
			t.Errorf("%s: got %v, want %q", spelling, err, want)
		}
	}
}
