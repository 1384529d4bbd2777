package routertest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
)

// Session returns a session on a new connection.
func Session(t testing.TB, r *Router) *goamqp.Session {
	t.Helper()
	conn, err := DialAMQP(t, r.Config.Clients, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(Background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// Sender attaches a sender on a new connection.
func Sender(t testing.TB, r *Router, address string, o *goamqp.SenderOptions) *goamqp.Sender {
	t.Helper()
	s, err := Session(t, r).NewSender(Background(t), address, o)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// Receiver attaches a receiver on a new connection. With a credit of -1, the caller must issue credit manually.
func Receiver(t testing.TB, r *Router, address string, credit int32) *goamqp.Receiver {
	t.Helper()
	rcv, err := Session(t, r).NewReceiver(Background(t), address, &goamqp.ReceiverOptions{Credit: credit})
	if err != nil {
		t.Fatal(err)
	}
	return rcv
}

// Text returns the body of a message.
func Text(m *goamqp.Message) string { return string(m.GetData()) }

// Send publishes a message, and returns the outcome.
func Send(t testing.TB, s *goamqp.Sender, body string) goamqp.DeliveryState {
	t.Helper()
	receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(body)), nil)
	if err != nil {
		t.Fatal(err)
	}
	state, err := receipt.Wait(Background(t))
	if err != nil {
		t.Fatal(err)
	}
	return state
}

// Receive waits for the next message.
func Receive(t testing.TB, r *goamqp.Receiver) *goamqp.Message {
	t.Helper()
	m, err := r.Receive(Background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// Is reports whether a delivery state has the type T.
func Is[T goamqp.DeliveryState](s goamqp.DeliveryState) bool { _, ok := s.(T); return ok }

// PublishJobs publishes one message for each number in [from, to), with the number as the body. It does not wait for the
// outcomes.
func PublishJobs(t *testing.T, s *goamqp.Sender, from, to int) (receipts []goamqp.SendReceipt) {
	t.Helper()
	for i := from; i < to; i++ {
		receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage(fmt.Append(nil, i)), nil)
		if err != nil {
			t.Fatal(err)
		}
		receipts = append(receipts, receipt)
	}
	return receipts
}

// WantAllAccepted waits for the outcomes, and fails unless each is accepted.
func WantAllAccepted(t *testing.T, receipts []goamqp.SendReceipt) {
	t.Helper()
	for i, r := range receipts {
		if state, err := r.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
			t.Fatalf("message %d: got %T, %v, want accepted", i, state, err)
		}
	}
}

// A JobWorker accepts every message that arrives, and records the bodies in Got.
type JobWorker struct {
	mu   sync.Mutex
	Got  []string
	Stop context.CancelFunc
	done chan struct{}
}

// Count returns the number of jobs that the worker has taken.
func (w *JobWorker) Count() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.Got)
}

// Received returns a copy of Got.
func (w *JobWorker) Received() []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Clone(w.Got)
}

// StartWorker accepts the messages of a receiver until the test ends. The worker sleeps for the given time before accepting each
// message.
func StartWorker(t *testing.T, rcv *goamqp.Receiver, each time.Duration) *JobWorker {
	ctx, cancel := context.WithCancel(context.Background())
	w := &JobWorker{Stop: cancel, done: make(chan struct{})}
	go func() {
		defer close(w.done)
		for {
			m, err := rcv.Receive(ctx, nil)
			if err != nil {
				return
			}
			time.Sleep(each)
			w.mu.Lock()
			w.Got = append(w.Got, string(m.GetData()))
			w.mu.Unlock()
			if err := rcv.AcceptMessage(ctx, m); err != nil {
				return
			}
		}
	}()
	t.Cleanup(func() { cancel(); <-w.done })
	return w
}

// RemoteError returns the error with which the node closed the connection.
func RemoteError(err error) *goamqp.Error {
	if e, ok := errors.AsType[*goamqp.ConnError](err); ok {
		return e.RemoteErr
	}
	return nil
}

// DialContainer opens a connection with a container-id, as the product "tester".
func DialContainer(t testing.TB, r *Router, container string) *goamqp.Conn {
	t.Helper()
	conn, err := DialAMQP(t, r.Config.Clients,
		&goamqp.ConnOptions{ContainerID: container, Properties: map[string]any{"product": "tester", "version": "1.0"}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// LoggedInSession returns a session on a new connection of a user.
func LoggedInSession(t *testing.T, r *Router, user string) *goamqp.Session {
	t.Helper()
	conn, err := DialAMQP(t, r.Config.Clients, &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain(user, Password)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(Background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// SenderIn attaches a sender in an existing session.
func SenderIn(t *testing.T, s *goamqp.Session, address string) *goamqp.Sender {
	t.Helper()
	snd, err := s.NewSender(Background(t), address, nil)
	if err != nil {
		t.Fatal(err)
	}
	return snd
}

// WantForcedClose fails unless err says that the router has closed the connection with amqp:connection:forced.
func WantForcedClose(t *testing.T, err error) {
	t.Helper()
	closed, ok := errors.AsType[*goamqp.ConnError](err)
	if !ok || closed.RemoteErr == nil || closed.RemoteErr.Condition != goamqp.ErrCondConnectionForced {
		t.Errorf("got %v, want the connection closed with amqp:connection:forced", err)
	}
}

// Consume receives and accepts the messages numbered [from, to), and fails the test unless they arrive in order.
func Consume(t *testing.T, rcv *goamqp.Receiver, from, to int) {
	t.Helper()
	for i := from; i < to; i++ {
		m := Receive(t, rcv)
		if Text(m) != strconv.Itoa(i) {
			t.Fatalf("got message %s, want %d", Text(m), i)
		}
		if err := rcv.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
	}
}

// SendAsync sends a message without waiting for its outcome.
func SendAsync(s *goamqp.Sender, body string, settled bool) (err error) {
	if m := goamqp.NewMessage([]byte(body)); settled {
		err = s.Send(context.Background(), m, &goamqp.SendOptions{Settled: true})
	} else {
		_, err = s.SendWithReceipt(context.Background(), m, nil)
	}
	return err
}

// AddressedTo returns a message whose to field is address.
func AddressedTo(address, body string) *goamqp.Message {
	m := goamqp.NewMessage([]byte(body))
	m.Properties = &goamqp.MessageProperties{To: &address}
	return m
}

// TemporaryReceiver attaches a receiver to a new temporary address.
func TemporaryReceiver(t *testing.T, s *goamqp.Session) *goamqp.Receiver {
	t.Helper()
	rcv, err := s.NewReceiver(Background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true, Credit: 10})
	if err != nil {
		t.Fatal(err)
	}
	return rcv
}

// PublishAll sends n messages of size bytes, 50 at a time, and checks that all are accepted.
func PublishAll(t *testing.T, s *goamqp.Sender, n, size int) {
	t.Helper()
	ctx := Background(t)
	body := make([]byte, size)
	window := make(chan struct{}, 50)
	failed := make(chan error, n)
	for range n {
		window <- struct{}{}
		receipt, err := s.SendWithReceipt(ctx, goamqp.NewMessage(body), nil)
		if err != nil {
			t.Fatal(err)
		}
		go func() {
			state, err := receipt.Wait(ctx)
			if _, ok := state.(*goamqp.StateAccepted); !ok && err == nil {
				err = fmt.Errorf("%T", state)
			}
			failed <- err
			<-window
		}()
	}
	for range n {
		if err := <-failed; err != nil {
			t.Fatalf("not accepted: %v", err)
		}
	}
}
