package node

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG16TopicsAreKnownAfterARestart(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, topicsFile), []byte(`["damaged", 1]`), 0o600); err != nil {
		t.Fatal(err)
	}
	session := func(t *testing.T) *goamqp.Session {
		conn, err := goamqp.Dial(t.Context(), "amqp://"+start(t, "--data", dir).AMQPAddress(), nil)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		s, err := conn.NewSession(t.Context(), nil)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	t.Run("before", func(t *testing.T) {
		s := session(t)
		for _, source := range []string{"news", "prices.*"} {
			if _, err := s.NewReceiver(t.Context(), source, nil); err != nil {
				t.Fatal(err)
			}
		}
	})

	s := session(t)
	for address, isTopic := range map[string]bool{"news": true, "prices.eu": true, "nwes": false, "damaged": false} {
		out, err := s.NewSender(t.Context(), address, nil)
		if err != nil {
			t.Fatal(err)
		}
		err = out.Send(t.Context(), &goamqp.Message{Header: &goamqp.MessageHeader{Durable: true}, Value: "x"}, nil)
		rejection, ok := errors.AsType[*goamqp.Error](err)
		isUnrouted := ok && rejection.Condition == goamqp.ErrCondNotFound
		if (isTopic && err != nil) || (!isTopic && !isUnrouted) {
			t.Errorf("publish to %s: got %v", address, err)
		}
	}
}

// The store holds these subscriptions, so the router's table never sees their subscribers.
func TestG16OnlyANonDurableSubscriptionLeavesATopicBehind(t *testing.T) {
	t.Parallel()
	n := start(t)
	c := connect(t, n)
	replay := &goamqp.ReceiverOptions{Properties: map[string]any{"posthouse:start": "earliest"}}
	if _, err := c.newSession().NewReceiver(c.ctx, "refused", replay); err == nil {
		t.Fatal("an address without a history can be replayed")
	}
	for address, options := range map[string]*goamqp.ReceiverOptions{
		"durable": {Properties: map[string]any{"posthouse:subscription": "durable"}},
		"shared":  {SourceCapabilities: []string{"shared", "global"}},
	} {
		_, r := c.attach(address, options)
		if err := r.Close(c.ctx); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := n.client().DeleteSubscription(c.ctx, admin.DeleteSubscriptionRequest{Name: "durable", Now: true}); err != nil {
		t.Fatal(err)
	}
	job := &goamqp.Message{Header: &goamqp.MessageHeader{Durable: true}, Value: "x"}
	out := c.sender("durable")
	waitFor(t, "the durable subscription's address rejects", func() bool { return out.Send(c.ctx, job, nil) != nil })
	waitFor(t, "the shared subscription has ended", func() bool { return slices.Contains(n.router.KnownTopics(), "shared") })
	c.send(c.sender("shared"), job)
	wantCondition(t, "after the durable subscription", out.Send(c.ctx, job, nil), goamqp.ErrCondNotFound)
	out = c.sender("refused")
	waitFor(t, "the refused replay's address rejects", func() bool { return out.Send(c.ctx, job, nil) != nil })
}

func TestG16TopicsAreSavedAtOnceButAtABoundedRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := slog.New(slog.DiscardHandler)
		path := filepath.Join(t.TempDir(), "data", topicsFile)
		changed := make(chan struct{}, 1)
		var mu sync.Mutex
		var names []string
		list := func() []string {
			mu.Lock()
			defer mu.Unlock()
			return slices.Clone(names)
		}
		add := func(name string) {
			mu.Lock()
			names = append(names, name)
			mu.Unlock()
			tick.Wake(changed)
		}
		want := func(when string, want ...string) {
			t.Helper()
			synctest.Wait()
			if got := loadTopics(path, log); !slices.Equal(got, want) {
				t.Errorf("%s: the file has %q, want %q", when, got, want)
			}
		}
		ctx, stop := context.WithCancel(t.Context())
		go saveTopics(ctx, path, list, changed, log)

		add("a")
		want("without a directory")
		if err := os.Mkdir(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		synctest.Sleep(3 * topicsPause)
		want("after a retry", "a")
		add("b")
		want("after a change", "a", "b")
		add("c")
		want("during the pause", "a", "b")
		stop()
		want("after the stop", "a", "b", "c")
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("got %v and %v, want the mode 0600", info, err)
		}
	})
}
