package messaging

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// hintsFrom returns hints that have logged in to an API with one response.
func hintsFrom(t *testing.T, status int, response any) *hints {
	reached, markReached := context.WithCancel(t.Context())
	markReached()
	h := &hints{reached: reached, api: make(chan *admin.Client, 1)}
	h.api <- &admin.Client{URL: clitest.FakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
		w.WriteHeader(status)
		clitest.RespondWith(response)(w, r)
	})}
	return h
}

func TestOnlyThePublisherOfUnroutedMessagesIsWarned(t *testing.T) {
	address := admin.Address{Unrouted: 1, UnroutedFrom: []admin.UnroutedSource{{ContainerID: "first"}}}
	for container, wantsWarning := range map[string]bool{"first": true, "later": false} {
		if got, checked := hintsFrom(t, http.StatusOK, address).noReceiver(t.Context(), "ordres", container); (got != "") != wantsWarning || !checked {
			t.Errorf("%s: %q", container, got)
		}
	}
}

func TestOtherSpellingsOfAnAddressAreMappedOrUnchecked(t *testing.T) {
	address := admin.Address{Unrouted: 1, UnroutedFrom: []admin.UnroutedSource{{ContainerID: "c"}}}
	if got, _ := hintsFrom(t, http.StatusOK, address).noReceiver(t.Context(), "topic://ordres", "c"); !strings.Contains(got, `"ordres"`) {
		t.Errorf("the warning is %q", got)
	}
	if _, checked := hintsFrom(t, http.StatusOK, admin.Address{}).noReceiver(t.Context(), "/topic/ordres", "c"); checked {
		t.Error("an address that the admin API does not know counts as checked")
	}
}

func TestASecondSubscriptionOfTheSameNameGetsAWarning(t *testing.T) {
	if hintsFrom(t, http.StatusConflict, admin.ErrConflict).sameName(t.Context(), "email") == "" {
		t.Error("no warning")
	}
	if got := hintsFrom(t, http.StatusOK, admin.Subscription{}).sameName(t.Context(), "email"); got != "" {
		t.Errorf("for the only one: %q", got)
	}
}

func TestHintsDoNotWaitForAnAPIBehindAFirewall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		h := &hints{reached: t.Context(), giveUp: start}
		if got := h.sameName(t.Context(), "email"); got != "" || time.Since(start) > 0 {
			t.Errorf("%q after %v", got, time.Since(start))
		}
	})
}

func TestPubWorksWithoutTheAdminAPI(t *testing.T) {
	for name, api := range map[string]string{
		"closed":  "http://127.0.0.1:1",
		"hanging": clitest.FakeNode(t, http.StatusOK, func(_ http.ResponseWriter, r *http.Request) { <-t.Context().Done() }),
		"forbidden": clitest.FakeNode(t, http.StatusOK, func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path != admin.PathWhoAmI {
				t.Errorf("a user without a role requested %s", r.URL)
			}
			clitest.RespondWith(admin.Identity{LoginRequired: true})(w, r)
		}),
	} {
		url, _ := scriptedNode(t, connScript{credit: 10, accepts: true})
		code, stdout, stderr := posthouse.Run("pub", "orders", "x", "--url", url, "--api", api)
		if code != 0 || stderr != "" || !strings.Contains(stdout, "only for current subscribers") {
			t.Errorf("%s: exit %d: %s%s", name, code, stdout, stderr)
		}
	}
}
