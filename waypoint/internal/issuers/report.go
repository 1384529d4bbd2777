package issuers

import (
	"context"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// ReportUnknownKeys lets the cluster learn quickly that an issuer of login tokens has a new signing key. When guard sees a token
// that is signed with an unknown key, ReportUnknownKeys asks the leader of the meta group to refresh the issuer's keys. It sends
// at most one report per second, and returns when ctx is done. Every node runs ReportUnknownKeys, including edges.
func ReportUnknownKeys(ctx context.Context, guard *auth.Guard, leaders rpc.Caller) {
	var pending sync.Map // the set of issuer names to report
	wake := make(chan struct{}, 1)
	guard.OnUnknownKey(func(issuer string) {
		pending.Store(issuer, nil)
		tick.Wake(wake)
	})
	for {
		select {
		case <-ctx.Done():
			return
		case <-wake:
		}
		req := &pb.RefreshKeysRequest{}
		for issuer := range pending.Range {
			pending.Delete(issuer)
			req.Issuers = append(req.Issuers, issuer.(string))
		}
		if len(req.Issuers) == 0 {
			continue // the issuer that caused this wakeup was already sent in the previous report
		}
		// A failed call needs no retry, because the client whose token has the unknown key causes another report when it tries to
		// log in again.
		_, _ = leaders.CallLeader(ctx, rpc.MetaGroup, req)
		tick.Sleep(ctx, time.Second)
	}
}
