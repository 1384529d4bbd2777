package naming

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

func TestOnlyValidAndUnreservedNamesAreAddresses(t *testing.T) {
	for name, want := range map[string]amqp.Symbol{
		"orders":                          "",
		"orders.*":                        "",
		"$events.gaps":                    "",
		strings.Repeat("a", maxAddress):   "",
		strings.Repeat("a", maxAddress+1): amqp.ErrCondInvalidField,
		"":                                amqp.ErrCondInvalidField,
		"$waypoint/1":                     amqp.ErrCondNotFound,
		"_temp/a/x.*":                     amqp.ErrCondNotAllowed,
	} {
		var got amqp.Symbol
		if err := CheckAddress(name); err != nil {
			got = err.Condition
		}
		if got != want {
			t.Errorf("CheckAddress(%.20q) has the condition %q, want %q", name, got, want)
		}
	}
}

func TestClientsCannotPublishToEventsOrPatterns(t *testing.T) {
	for name, want := range map[string]bool{"orders": true, "orders.*": false, "$events.gaps": false} {
		if err := CheckPublishable(name); (err == nil) != want {
			t.Errorf("CheckPublishable(%q) = %v", name, err)
		}
	}
}

func TestTemporaryNameTellsItsOwnerAndWhetherItIsExclusive(t *testing.T) {
	for _, exclusive := range []bool{false, true} {
		name := NewTemporary("node-1", exclusive)
		if TemporaryOwner(name) != "node-1" || IsExclusive(name) != exclusive {
			t.Errorf("%q has the owner %q and exclusive=%t, want node-1 and %t", name, TemporaryOwner(name), IsExclusive(name), exclusive)
		}
		if name == NewTemporary("node-1", exclusive) {
			t.Errorf("%q was returned twice", name)
		}
	}
	for _, name := range []string{"orders", "_temp/", "_temp/a", "_temp/a/", "_temp//exclusive-x"} {
		if TemporaryOwner(name) != "" || IsExclusive(name) {
			t.Errorf("%q counts as a temporary address", name)
		}
	}
}
