package client

import (
	"context"
	"sync"
	"time"

	goamqp "github.com/Azure/go-amqp"
)

const (
	// maxQueuedOutcomes limits the capacity of outcomeWaiter.queue. It covers a window of 4,000, which the manual suggests for
	// bulk publishers. A message that does not fit into the queue gets a goroutine of its own.
	maxQueuedOutcomes = 4096
	// lateOutcomeWait is how long outcomeWaiter waits after the link has ended. Outcomes may still be queued inside go-amqp.
	lateOutcomeWait = time.Second
)

// outcomeWaiter collects the outcomes of the messages that were sent on one link.
//
// go-amqp reports the outcome of a particular message only through a blocking call. A goroutine per message is the obvious answer,
// but it lowers the throughput of small messages by about an eighth. A queue or a topic normally settles messages in the order of
// sending, so one goroutine waits for each message in turn. Other addresses settle in any order, for example a balanced address
// with several consumers, and there a slow message must not delay the outcomes of later messages. So as soon as link.inOrder ends,
// each waiting message and each later message of the link gets a goroutine of its own.
type outcomeWaiter struct {
	inOrder context.Context // see link.inOrder
	handle  func(*Receipt, goamqp.DeliveryState)
	queue   chan *sentMessage // oldest first

	// ctx ends lateOutcomeWait after the call of finish, and stops the goroutines that still have no outcome.
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
}

// sentMessage is a message that go-amqp has sent, and whose outcome has not been handled yet.
type sentMessage struct {
	receipt  *Receipt
	delivery goamqp.SendReceipt
}

// newOutcomeWaiter returns a waiter that calls handle with each outcome, possibly from several goroutines at once. window is the
// number of messages that are expected to wait at the same time. The caller must call finish.
func newOutcomeWaiter(l *link, window int, handle func(*Receipt, goamqp.DeliveryState)) *outcomeWaiter {
	w := &outcomeWaiter{inOrder: l.inOrder, handle: handle, queue: make(chan *sentMessage, min(window, maxQueuedOutcomes))}
	w.ctx, w.cancel = context.WithCancel(context.Background())
	w.running.Go(w.awaitInOrder)
	return w
}

// add starts to wait for the outcome of m, and never blocks. Messages must be added in the order in which they were sent.
func (w *outcomeWaiter) add(m *sentMessage) {
	if w.inOrder.Err() != nil {
		w.awaitSeparately(m)
		return
	}
	select {
	case w.queue <- m:
	default:
		w.awaitSeparately(m)
	}
}

// finish returns when each message has its outcome, or will get none. Call finish after the link has ended.
func (w *outcomeWaiter) finish() {
	defer w.cancel()
	timer := time.AfterFunc(lateOutcomeWait, w.cancel)
	defer timer.Stop()
	close(w.queue)
	w.running.Wait()
}

func (w *outcomeWaiter) awaitInOrder() {
	for m := range w.queue {
		if state, err := m.delivery.Wait(w.inOrder); err == nil {
			w.handle(m.receipt, state)
		} else {
			w.awaitSeparately(m)
		}
	}
}

func (w *outcomeWaiter) awaitSeparately(m *sentMessage) {
	w.running.Go(func() {
		// The node may send outcomes and then end the link at once, for example when it drains. If the outcome has arrived and
		// the link has ended too, go-amqp's Wait reports either event at random. A missed outcome would cause a needless resend,
		// so ask often enough to make a miss practically impossible. After the first error, Wait no longer blocks.
		const attempts = 64
		for range attempts {
			if state, err := m.delivery.Wait(w.ctx); err == nil {
				w.handle(m.receipt, state)
				return
			}
		}
	})
}
