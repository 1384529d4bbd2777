package management

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// withoutQuorum is a store in which no Get finishes.
type withoutQuorum struct {
	store.QueueAdmin
	calls atomic.Int32
}

func (w *withoutQuorum) Get(ctx context.Context, _ store.QueueRequest) (store.QueueInfo, *amqp.Error) {
	w.calls.Add(1)
	<-ctx.Done()
	return store.QueueInfo{}, amqp.Errorf("posthouse:unavailable", "no quorum")
}

func TestG15OneUsersRequestsAreBoundedAndEndInAnOutage(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		queues := new(withoutQuorum)
		s := NewService(Config{Queues: queues, Timeout: time.Second, Guard: auth.NewGuard(auth.Config{}), Logger: slog.New(slog.DiscardHandler)})
		get := amqp.Message{Properties: &amqp.Properties{Subject: "GET", To: "/queues/q"}}
		statusFor := func(user string) string {
			encoded, outage := s.serve(t.Context(), auth.Actor{User: user}, get.Append(nil))
			if outage != nil {
				return string(outage.Condition)
			}
			reply, err := amqp.DecodeMessage(encoded)
			if err != nil {
				return err.Error()
			}
			return reply.Properties.Subject
		}
		start := time.Now()
		replies := make(chan string, 2*maxRunning)
		for range cap(replies) {
			go func() { replies <- statusFor(auth.Anonymous) }()
		}
		synctest.Wait()
		if n := queues.calls.Load(); n != maxRunning/4 {
			t.Errorf("%d requests run, want %d", n, maxRunning/4)
		}
		if status := statusFor("other"); status != "403" || time.Since(start) != 0 {
			t.Errorf("another user got %s after %v, want 403 at once", status, time.Since(start))
		}
		for range cap(replies) {
			if status := <-replies; status != "amqp:connection:forced" || time.Since(start) != time.Second {
				t.Errorf("got %s after %v, want a close after the timeout", status, time.Since(start))
			}
		}
	})
}
