//go:build e2e

package client

import (
	"context"
	"errors"
	"log/slog"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/client"
)

func TestG16DeadLetterHasTheHandlersErrorOrPanic(t *testing.T) {
	f := begin(t)
	var log strings.Builder
	o := f.options()
	o.Logger = slog.New(slog.NewTextHandler(&log, nil))
	c := connect(t, f.url(), o)
	handlers := map[string]func(*client.Delivery) error{ // by the dead letter's error
		"panic: no customer":                func(*client.Delivery) error { panic("no customer") },
		"the handler called runtime.Goexit": func(*client.Delivery) error { runtime.Goexit(); return nil },
		"<nil>":                             func(*client.Delivery) error { return (*client.Error)(nil) },
		"?" + strings.Repeat("x", 2047):     func(*client.Delivery) error { return errors.New("\xff" + strings.Repeat("x", 1<<17)) },
		"posthouse:rejected: hopeless": func(d *client.Delivery) error {
			if d.Attempt == 1 {
				return errors.New("perhaps later")
			}
			return d.Reject("hopeless")
		},
	}
	for want := range handlers {
		check(t, c.Publish(f.ctx, "crashing", client.Message{Body: []byte(want)}))
	}
	s := client.Subscription{Address: "crashing", Queue: true, StopAfter: 2 * len(handlers)}
	check(t, c.Consume(f.ctx, s, func(d *client.Delivery) error { return handlers[string(d.Body)](d) }))

	dead := f.subscribe(c, client.Subscription{Address: "crashed", Queue: true})
	for range handlers {
		if d := must(dead.Receive(f.ctx))(t); d.DeadLetter.Error != string(d.Body) {
			t.Errorf("the dead letter's error is %.100q, want %.100q", d.DeadLetter.Error, d.Body)
		}
	}
	if shown := f.admin("dlq", "show", "crashed"); !strings.Contains(shown, "failed 2 times (panic: no customer)") {
		t.Errorf("dlq show lacks the error:\n%s", shown)
	}
	check(t, c.Close())
	for text, want := range map[string]int{`the handler failed"`: 5, "on the last attempt": 4, "handlers_test.go": 2} {
		lines := slices.DeleteFunc(strings.Split(log.String(), "\n"), func(line string) bool { return !strings.Contains(line, text) })
		if len(lines) != want {
			t.Errorf("%d log lines have %q, want %d", len(lines), text, want)
		}
	}
}

// worker is a call of Consume whose handlers run until the test finishes them.
type worker struct {
	*fixture
	stop    context.CancelFunc
	result  chan error
	started chan runningJob
	running map[string]runningJob
}

type runningJob struct {
	name string
	done chan struct{}
}

func (f *fixture) startWorker(c *client.Client, s client.Subscription) *worker {
	ctx, stop := context.WithCancel(f.ctx)
	w := &worker{fixture: f, stop: stop, result: make(chan error, 1), started: make(chan runningJob, 100), running: map[string]runningJob{}}
	go func() {
		w.result <- c.Consume(ctx, s, func(d *client.Delivery) error {
			job := runningJob{name: string(d.Body), done: make(chan struct{})}
			w.started <- job
			select {
			case <-job.done:
			case <-f.ctx.Done():
			}
			return nil
		})
	}()
	return w
}

// starts waits for the next handlers, which must be those of the given jobs, in any order.
func (w *worker) starts(names ...string) {
	w.Helper()
	for range names {
		select {
		case job := <-w.started:
			if !slices.Contains(names, job.name) {
				w.Fatalf("%s has started, want %v", job.name, names)
			}
			w.running[job.name] = job
		case <-w.ctx.Done():
			w.Fatalf("not all of %v have started", names)
		}
	}
}

func (w *worker) finish(name string) { close(w.running[name].done) }

// publishGrouped publishes jobs to a queue. The first letter of a job is its group.
func (f *fixture) publishGrouped(c *client.Client, queue string, names ...string) {
	f.Helper()
	for _, name := range names {
		check(f.T, c.Publish(f.ctx, "/queues/"+queue, client.Message{Body: []byte(name), Group: name[:1]}))
	}
}

func TestG03ConcurrentHandlersKeepTheOrderOfAGroupAndFinishAtShutdown(t *testing.T) {
	f := begin(t)
	c := f.connect()
	f.publishGrouped(c, "grouped", "a1", "a2", "a3", "b1", "c1")
	s := client.Subscription{Address: "grouped", Queue: true, Concurrency: 2}
	w := f.startWorker(c, s)
	w.starts("a1", "b1")
	w.finish("a1")
	w.starts("a2")
	w.finish("b1")
	w.starts("c1")

	w.stop()
	w.finish("a2")
	w.finish("c1")
	check(t, <-w.result)
	f.publishGrouped(c, "grouped", "d1")
	rest := f.subscribe(c, s)
	if d := f.receive(rest, "a3"); d.Attempt != 1 {
		t.Errorf("a job that never started comes as attempt %d", d.Attempt)
	}
	f.receive(rest, "d1")
}

func TestG14HungHandlerStopsOnlyItsGroup(t *testing.T) {
	f := begin(t)
	c := f.connect()
	f.publishGrouped(c, "hung-group", "a1", "a2", "a3", "a4", "a5", "b1")
	f.startWorker(c, client.Subscription{Address: "hung-group", Queue: true, Concurrency: 2, Prefetch: 2}).starts("a1", "b1")
}

func TestG16JobsBehindAHungHandlerDoNotTimeOut(t *testing.T) {
	testenv.SoakOnly(t)
	f := begin(t)
	c := f.connect()
	s := client.Subscription{Address: "behind", Durable: "behind", Shared: true, Concurrency: 2,
		Limits: client.Limits{AckTimeout: 2 * time.Second, MaxDeliveries: 1}}
	check(t, f.subscribe(c, s).Close())
	for _, body := range []string{"a1", "a2", "b1"} {
		check(t, c.Publish(t.Context(), "behind", client.Message{Body: []byte(body), Group: body[:1]}))
	}
	w := f.startWorker(c, s)
	w.starts("a1", "b1")
	w.finish("b1")
	time.Sleep(3 * s.Limits.AckTimeout) // a1 hangs
	if state := f.admin("subscription", "show", "behind", "--output", "json"); !strings.Contains(state, `"dropped": 1,`) {
		t.Errorf("want only the hung job dropped, got %s", state)
	}
}

func TestG14CopyOfAHungJobTakesNoFurtherHandler(t *testing.T) {
	f := begin(t)
	c := f.connect()
	f.publish(c, "/queues/hung-job", 1, 1)
	w := f.startWorker(c, client.Subscription{Address: "hung-job", Queue: true, Concurrency: 2})
	w.starts("1")
	f.reconnect(c)
	f.publish(c, "/queues/hung-job", 2, 2)
	w.starts("2")
}

func TestQueuedJobOfALostLinkDoesNotStart(t *testing.T) {
	f := begin(t)
	c := f.connect()
	f.publishGrouped(c, "regrouped", "a1", "a2", "b1")
	w := f.startWorker(c, client.Subscription{Address: "regrouped", Queue: true, Concurrency: 2})
	w.starts("a1", "b1")
	f.reconnect(c)
	w.finish("a1")
	w.starts("a1")
	w.finish("a1")
	w.starts("a2")
}

func TestBusyWorkerLeavesTheBacklogToOthers(t *testing.T) {
	f := begin(t)
	c := f.connect()
	f.publish(c, "/queues/slow", 1, 5)
	s := client.Subscription{Address: "slow", Queue: true}
	f.startWorker(c, s).starts("1")
	s.Concurrency = 2
	f.startWorker(c, s).starts("2", "3")
	f.startWorker(c, s).starts("4", "5")
}
