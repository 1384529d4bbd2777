package management

import (
	"context"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/loglimit"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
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
	synctest.Test(t, func(t *testing.T) {
		queues := new(withoutQuorum)
		s := NewService(Config{Queues: queues, Timeout: time.Second, Guard: auth.NewGuard(auth.Config{}), Logger: slog.New(slog.DiscardHandler)})
		get := amqp.Message{Properties: &amqp.Properties{Subject: "GET", To: "/queues/q"}}
		statusFor := func(user string) string {
			encoded, outage := s.serve(t.Context(), caller{actor: auth.Actor{User: user}, claims: new(claims), knowsAllStatuses: true}, get.Append(nil))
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

// oneMessageEach is a store in which every queue but "empty" always has one message.
type oneMessageEach struct{ store.QueueAdmin }

func (oneMessageEach) Purge(_ context.Context, q store.QueueRequest) (uint64, *amqp.Error) {
	if q.Address == "empty" {
		return 0, nil
	}
	return 1, nil
}

func TestG13FloodOfPurgesIsRecordedAndSlowed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		guard := auth.NewGuard(auth.Config{Required: true, Audit: slog.New(loglimit.New(slog.NewTextHandler(&log, nil)))})
		state := auth.NewState()
		state.Roles["app"] = &auth.Role{Receive: []string{"#"}}
		state.Users["bob"] = &auth.User{Roles: []string{"app"}}
		state.Users["ann"] = &auth.User{Roles: []string{"app"}}
		if err := guard.Update(state.Encode(), true); err != nil {
			t.Fatal(err)
		}
		s := NewService(Config{Queues: oneMessageEach{}, Timeout: time.Second, Guard: guard})
		detached, detach := context.WithCancel(t.Context())
		detach()
		purge := func(user, queue string, times int) (took time.Duration) {
			request := amqp.Message{Properties: &amqp.Properties{Subject: "DELETE", To: "/queues/" + queue + "/messages"}}
			start := time.Now()
			for range times {
				s.serve(detached, caller{actor: auth.Actor{User: user}, claims: new(claims), knowsAllStatuses: true}, request.Append(nil)) // leaving must not end the wait
			}
			return time.Since(start).Round(time.Millisecond)
		}

		if took := purge("bob", "empty", 1200); took != 0 || log.Len() != 0 {
			t.Errorf("purges of nothing took %v and logged %d bytes, want neither", took, log.Len())
		}
		took := purge("bob", "jobs", 1200)
		if records := strings.Count(log.String(), "/queues/jobs/"); records != 1200 || took != 2*time.Second {
			t.Errorf("got %d records in %v, want 1200 in 2s", records, took)
		}
		if took := purge("ann", "jobs", 1); took != 0 {
			t.Errorf("another user waited for %v", took)
		}
	})
}

// anyQueue is a store in which every request succeeds.
type anyQueue struct{ store.QueueAdmin }

func (anyQueue) Declare(_ context.Context, _ store.QueueRequest, limits model.Limits) (store.QueueInfo, *amqp.Error) {
	return store.QueueInfo{Limits: limits}, nil
}

func (anyQueue) Get(context.Context, store.QueueRequest) (store.QueueInfo, *amqp.Error) {
	return store.QueueInfo{}, nil
}
func (anyQueue) Purge(context.Context, store.QueueRequest) (uint64, *amqp.Error)  { return 0, nil }
func (anyQueue) Delete(context.Context, store.QueueRequest) (uint64, *amqp.Error) { return 0, nil }

// FuzzRequest checks that every request gets a reply that a client can decode.
func FuzzRequest(f *testing.F) {
	add := func(method, path string, body any) {
		m := amqp.Message{Properties: &amqp.Properties{MessageID: "1", Subject: method, To: path}, Value: body}
		f.Add(m.Append(nil))
	}
	arguments := amqp.Map{
		{Key: "x-max-length", Value: int64(5)}, {Key: "x-delivery-limit", Value: "-1"}, {Key: "x-overflow", Value: "drop-head"},
	}
	add("PUT", "/queues/a%20b", amqp.Map{{Key: "exclusive", Value: false}, {Key: "arguments", Value: arguments}})
	add("GET", "/queues/q", nil)
	add("DELETE", "/queues/q/messages", nil)
	add("POST", "/bindings", []any{"q"})
	f.Fuzz(func(t *testing.T, request []byte) {
		testenv.LimitCost(t, len(request))
		s := NewService(Config{
			Queues: anyQueue{}, CheckNewQueue: func(string) *amqp.Error { return nil }, Timeout: time.Hour,
			Guard: auth.NewGuard(auth.Config{}), Logger: slog.New(slog.DiscardHandler),
		})
		encoded, outage := s.serve(t.Context(), caller{actor: auth.Actor{User: auth.Anonymous}, claims: new(claims), knowsAllStatuses: true}, request)
		reply, err := amqp.DecodeMessage(encoded)
		if outage != nil || err != nil {
			t.Fatalf("got no reply: %v, %v", outage, err)
		}
		if _, isMap := reply.Value.(amqp.Map); isMap != (reply.Properties.Subject == "200") {
			t.Errorf("status %s has the body %v", reply.Properties.Subject, reply.Value)
		}
	})
}
