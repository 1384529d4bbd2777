package clients_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// A stopping node refuses new clients and closes existing connections one at a time, with amqp:connection:forced.
func TestG12DrainClosesConnectionsGradually(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Build(t, func(c *router.Config) { c.Drain = time.Minute })
		r := routers[0]
		ctx, stop := context.WithCancel(context.Background())
		done := make(chan error, 1)
		go func() { done <- r.Run(ctx) }()
		var conns []*goamqp.Conn
		for range 21 {
			conn, err := DialAMQP(t, r.Config.Clients, nil)
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			conns = append(conns, conn)
		}
		began := time.Now()
		stop()
		Eventually(t, "the node is stopping", r.Clients.Testing().IsStopping)
		late, err := DialAMQP(t, r.Config.Clients, nil)
		if err == nil { // go-amqp has read our open frame but not yet the close that follows it
			defer late.Close()
			if late.Properties()["amqp:connection-establishment-failed"] != true {
				t.Errorf("late client: the open has the properties %v, which do not announce the refusal", late.Properties())
			}
			_, err = late.NewSession(Background(t), nil)
		}
		if e := RemoteError(err); e == nil || e.Condition != goamqp.ErrCondConnectionForced || !strings.Contains(e.Description, "is stopping") {
			t.Errorf("late client: got %v, want amqp:connection:forced", err)
		}
		if n := Metric(t, r, "refused_total", "stopping"); n != 1 {
			t.Errorf("got %v refusals, want 1", n)
		}
		var ends []time.Duration
		for _, conn := range conns {
			<-conn.Done()
			ends = append(ends, time.Since(began))
			if e := RemoteError(conn.Err()); e == nil || e.Condition != goamqp.ErrCondConnectionForced {
				t.Errorf("existing client: got %v, want amqp:connection:forced", conn.Err())
			}
		}
		if last := slices.Max(ends); last < 20*clients.MaxDrainGap-10*time.Millisecond || last > 10*time.Second {
			t.Errorf("21 clients were closed after %v, want a gradual drain", ends)
		}
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}
