package forward

import (
	"strconv"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/auth"
)

func TestG15TemporaryQueueDispatchesInTheBackground(t *testing.T) {
	withClients(t, func(t *testing.T, f *Forwarder) {
		filters := []goamqp.LinkFilter{goamqp.NewSelectorFilter("colour IS NULL")}
		r := newReceiver(t, f, "", goamqp.ReceiverOptions{Credit: 10, DynamicAddress: true, Filters: filters})
		s := newSender(t, f, r.Address(), nil)
		const rounds, burst = 6, 50
		for i := range rounds {
			f.Testing().SetAllowanceSpent(auth.Anonymous, i%2 == 0)
			publish(t, s, i*burst, (i+1)*burst)
		}
		for i := range rounds * burst {
			m := receive(t, r)
			if got := string(m.GetData()); got != strconv.Itoa(i) {
				t.Fatalf("got message %s, want %d", got, i)
			}
			if err := r.AcceptMessage(limited(t), m); err != nil {
				t.Fatal(err)
			}
		}
	})
}

func TestG14TemporaryQueueSendsToTheConsumerWithCredit(t *testing.T) {
	withClients(t, func(t *testing.T, f *Forwarder) {
		idle := newReceiver(t, f, "", goamqp.ReceiverOptions{Credit: -1, DynamicAddress: true})
		reader := newReceiver(t, f, idle.Address(), goamqp.ReceiverOptions{Credit: 10})
		awaitIdle()
		publish(t, newSender(t, f, idle.Address(), nil), 0, 10)

		// The reader settles nothing, so it has the higher load.
		start := time.Now()
		for i := range 10 {
			if got := string(receive(t, reader).GetData()); got != strconv.Itoa(i) {
				t.Fatalf("got message %s, want %d", got, i)
			}
		}
		if waited := time.Since(start); waited > 0 {
			t.Errorf("the reader waited %v of simulated time", waited)
		}
	})
}

func TestG14TemporaryQueueMovesMessagesAwayFromABusyConsumer(t *testing.T) {
	withClients(t, func(t *testing.T, f *Forwarder) {
		const count = 100
		busy := newReceiver(t, f, "", goamqp.ReceiverOptions{Credit: -1, DynamicAddress: true})
		worker := newReceiver(t, f, busy.Address(), goamqp.ReceiverOptions{Credit: -1})
		publish(t, newSender(t, f, busy.Address(), nil), 0, count) // each buffer gets half

		start := time.Now()
		seen := map[string]bool{}
		for range count {
			if err := worker.IssueCredit(1); err != nil {
				t.Fatal(err)
			}
			m := receive(t, worker)
			if m.Header != nil && m.Header.DeliveryCount > 0 {
				t.Errorf("message %s counts as redelivered", m.GetData())
			}
			seen[string(m.GetData())] = true
		}
		if waited := time.Since(start); len(seen) != count || waited > 0 {
			t.Errorf("the worker got %d distinct messages in %v of simulated time, want %d at once", len(seen), waited, count)
		}
		if err := busy.IssueCredit(count); err != nil {
			t.Fatal(err)
		}
		awaitIdle()
		if m := busy.Prefetched(); m != nil {
			t.Errorf("both consumers got message %s", m.GetData())
		}
	})
}

// A user whose allowance is spent cannot keep a shared goroutine busy with credit. The next tick moves its messages.
func TestG15TemporaryQueueMovesMessagesOnlyWithinTheAllowance(t *testing.T) {
	withClients(t, func(t *testing.T, f *Forwarder) {
		const count = 10
		busy := newReceiver(t, f, "", goamqp.ReceiverOptions{Credit: -1, DynamicAddress: true})
		worker := newReceiver(t, f, busy.Address(), goamqp.ReceiverOptions{Credit: -1})
		publish(t, newSender(t, f, busy.Address(), nil), 0, count) // each buffer gets half
		awaitIdle()

		f.Testing().SetAllowanceSpent(auth.Anonymous, true)
		start := time.Now()
		if err := worker.IssueCredit(count); err != nil {
			t.Fatal(err)
		}
		for range count {
			receive(t, worker)
		}
		if waited := time.Since(start); waited == 0 || waited > TickInterval {
			t.Errorf("the worker waited %v of simulated time, want it to wait for the next tick", waited)
		}
	})
}
