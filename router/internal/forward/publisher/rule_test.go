package publisher

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/auth"
)

func TestG13DropsAreReportedOnlyWhereTheRuleMayForward(t *testing.T) {
	for _, test := range []struct {
		pattern, send, forward string
		want                   []string
	}{
		{pattern: "site1.#", send: "#", forward: "#", want: []string{"site1.#"}},
		{pattern: "#", send: "site1.#", forward: "*.temp", want: []string{"site1.temp"}},
		{pattern: "site1.#", send: "*.temp", forward: "*.temp", want: []string{"site1.temp"}},
		{pattern: "site1.#", send: "*.temp", forward: "site2.#"},
		{pattern: "a.#", send: "a/#", forward: "#", want: []string{"a"}},
	} {
		state := auth.NewState()
		state.Roles["site"] = &auth.Role{Send: []string{test.send}, Forward: []string{test.forward}}
		state.Users["site"] = &auth.User{Roles: []string{"site"}}
		guard := auth.NewGuard(auth.Config{Required: true})
		if err := guard.Update(state.Encode(), true); err != nil {
			t.Fatal(err)
		}
		l := ruleLink{pattern: test.pattern}
		l.setPermissions(guard.User("site"))
		if !slices.Equal(l.permitted, test.want) {
			t.Errorf("%+v: got %q", test, l.permitted)
		}
	}
}
