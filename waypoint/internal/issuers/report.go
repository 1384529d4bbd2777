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

// ReportUnknownKeys tells meta's leader, at most once a second, which issuers' tokens had keys that guard does not know.
// Every node runs it, also an edge. It returns when ctx is done.
func ReportUnknownKeys(ctx context.Context, guard *auth.Guard, leaders rpc.Caller) {
	var pending sync.Map // its keys are names of issuers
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
			continue // the previous report has taken the name
		}
		// After a failure, the client's next attempt to log in causes another report.
		_, _ = leaders.CallLeader(ctx, rpc.MetaGroup, req)
		tick.Sleep(ctx, time.Second)
	}
}
