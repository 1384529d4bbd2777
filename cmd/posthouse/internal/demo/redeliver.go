package demo

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
)

// redeliver is the demo's step that gets dropped messages back. The subscription named by the constant limited holds at most
// limitedMaxMessages, and has dropped the excess. The dropped messages do not fit within that limit all at once, so a subscriber
// drains the backlog while the redelivery refills it.
func (d *demo) redeliver(ctx context.Context) error {
	d.printf("Getting the dropped messages back, as `posthouse subscription redeliver %s --follow` does", limited)
	n := d.otherNode()
	start := time.Now()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var result atomic.Pointer[admin.Redelivery] // nil until the redelivery ends
	ended := make(chan error, 1)
	go func() {
		req := admin.RedeliverRequest{Name: limited, LeaveRoom: true}
		r, err := n.client().RedeliverAll(ctx, req, nil)
		result.Store(&r)
		ended <- err
	}()
	recovered := map[string]bool{}
	complete := func() bool {
		r := result.Load()
		return r != nil && uint64(len(recovered)) >= r.Redelivered
	}
	drainErr := drain(ctx, n, limited, complete, func(m *client.Delivery) { recovered[m.Subject] = true })
	cancel() // The subscriber has stopped, so an unfinished redelivery would wait forever for room in the backlog.
	if err := errors.Join(drainErr, <-ended); err != nil {
		return err
	}
	d.limitedResult.redelivered = result.Load().Redelivered
	d.limitedResult.recovered = uint64(len(recovered))
	d.printf("  %d messages, through the same limit, in %s", len(recovered), since(start.Add(idleTime)))
	return nil
}
