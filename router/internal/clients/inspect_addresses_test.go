package clients_test

import (
	"testing"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/store"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func TestCommittedMessageIsUnroutedUnlessItIsStored(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		f := newTxnFixture(t, func(*router.Config) {})
		anonymous := f.sender("")
		rolledBack := f.declare()
		f.ok(f.send(rolledBack, anonymous, "withdrawn", "x"))
		f.ok(rolledBack.Rollback(Background(f)))

		committed := f.declare()
		f.ok(f.send(committed, anonymous, "q", "stored"))
		f.ok(f.send(committed, anonymous, "ordres", "lost"))
		f.ok(f.commit(committed, "q:stored", store.Result{Kind: store.Committed}))

		Eventually(t, "a message is unrouted", func() bool { return len(f.router.Unrouted()) > 0 })
		if got := f.router.Unrouted(); len(got) != 1 || got[0].Address != "ordres" {
			t.Errorf("got %+v, want only ordres", got)
		}
	})
}
