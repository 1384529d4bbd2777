package model

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func FuzzList(f *testing.F) {
	f.Add("b.#, /a.*,a", "a.b")
	f.Add("a,,a", "#,b")
	f.Fuzz(func(t *testing.T, text, other string) {
		testenv.LimitCost(t, len(text)+len(other))
		list := CanonicalList(text)
		if CheckList(list) != nil || CheckList(other) != nil {
			return
		}
		elements := slices.Collect(Elements(list))
		if len(elements) != CountElements(list) || JoinList(elements) != list {
			t.Errorf("%q has %d elements, which are %q", list, CountElements(list), elements)
		}
		for _, element := range elements {
			if !Includes(list, element) {
				t.Errorf("%q does not include %q", list, element)
			}
		}
		bySomeElement := AnyElement(list, func(element string) bool { return Subscribes(element, other) })
		if !IsPattern(other) && Subscribes(list, other) != bySomeElement {
			t.Errorf("%q and its elements disagree about %q", list, other)
		}
	})
}
