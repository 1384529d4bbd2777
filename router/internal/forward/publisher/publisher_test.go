package publisher_test

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
)

const credit = forwardtest.LinkCredit

// fakeStore gives the same admission to all messages, and commits them at once.
type fakeStore struct {
	store.NoStore
	router    *forwardtest.Router
	admission atomic.Pointer[store.Admission]
	stored    atomic.Int32
}

func newStore(r *forwardtest.Router, admission store.Admission) *fakeStore {
	st := &fakeStore{router: r}
	r.Publishers.SetStore(st)
	st.admit(admission)
	return st
}

func (st *fakeStore) admit(admission store.Admission) {
	st.admission.Store(&admission)
	st.router.Publishers.AdmissionChanged()
	synctest.Wait()
}

func (st *fakeStore) Admit(string) store.Admission { return *st.admission.Load() }

func (st *fakeStore) Publish(p store.Publish) {
	st.stored.Add(1)
	p.Receipt.Done(store.Result{Kind: store.Committed})
}

func withProperties(p *amqp.Properties) []byte {
	return (&amqp.Message{Properties: p, Data: [][]byte{nil}}).Append(nil)
}

func TestG03MessagesWaitForAdmissionInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		st := newStore(r, store.Admission{Kind: store.Wait})
		c, s := r.Subscribe("news", 10), r.NewSender("news")
		s.Send("1", "2")
		st.admission.Store(&store.Admission{Kind: store.Durable}) // the router has yet to hear of that
		s.Send("3")
		c.Want()
		s.WantOutcomes()
		s.WantCredit(credit - 3)

		r.Publishers.AdmissionChanged()
		c.Want("1", "2", "3")
		s.WantOutcomes("accepted", "accepted", "accepted")
		s.WantCredit(credit)
		forwardtest.Equal(t, "stored", st.stored.Load(), 3)
	})
}

// slowStore admits all messages, and leaves their results to the test.
type slowStore struct {
	store.NoStore
	receipts chan store.Receipt
}

func (slowStore) Admit(string) store.Admission { return store.Admission{Kind: store.Durable} }

func (st slowStore) Publish(p store.Publish) { st.receipts <- p.Receipt }

// The router reuses the memory of stored messages. That must affect neither a message that still waits for its result, nor a copy
// that still waits for its subscriber.
func TestG01StoredMessagesKeepTheirOwnOutcomesAndCopies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		st := slowStore{receipts: make(chan store.Receipt, credit)}
		r.Publishers.SetStore(st)
		c, s := r.Subscribe("news", 1), r.NewSender("news")
		full := store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")}
		names := forwardtest.Numbers(1, 9)
		s.Send(names[0])
		for i, name := range names[1:] {
			s.Send(name)
			s.WantOutcomes()
			if previous := <-st.receipts; i%2 == 0 {
				previous.Done(store.Result{Kind: store.Committed})
				s.WantOutcomes("accepted")
			} else {
				previous.Done(full)
				s.WantOutcomes("rejected")
			}
		}
		s.WantCredit(credit - 1)
		(<-st.receipts).Done(store.Result{Kind: store.Committed})
		s.WantOutcomes("accepted")
		c.Grant(credit)
		c.Want(names...)
	})
}

func TestRejectedMessageReachesNoOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		newStore(r, store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")})
		c, s := r.Subscribe("news", 10), r.NewSender("news")
		s.Send("x")
		s.WantOutcomes("rejected")
		s.WantCredit(credit)
		c.Want()
	})
}

func TestOnlyPresettledMessagesOutliveALostLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		st := newStore(r, store.Admission{Kind: store.Wait})
		c, s := r.Subscribe("news", 10), r.NewSender("news")
		s.Send("unsettled")
		s.Transfer(&endpoint.Outgoing{Tail: forwardtest.Encode("presettled", 0), Settled: true})
		s.Disconnect()
		st.admit(store.Admission{Kind: store.Durable})
		c.Want("presettled")
		c.Disconnect()
		forwardtest.Equal(t, "addresses", r.Table.Len(), 0)
	})
}

func TestAcceptedMessageKeepsItsCreditUntilItIsTaken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c, s := r.Subscribe("news", 1), r.NewSender("news")
		s.Send("1", "2", "3")
		s.WantOutcomes("accepted", "accepted", "accepted")
		s.WantCredit(credit - 2)
		c.Grant(1)
		s.WantCredit(credit - 1)
		c.Disconnect()
		s.WantCredit(credit)
	})
}

func TestG13ForgedUserIDReachesNoOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.Subscribe("news", 10)
		s := r.NewSenderWith("news", forwardtest.SenderOptions{Permissions: &auth.Permissions{User: "bob"}})
		s.Transfer(&endpoint.Outgoing{Tail: withProperties(&amqp.Properties{UserID: []byte("bob")})})
		forwardtest.Equal(t, "copies with the own user-id", len(c.Received()), 1)

		forged := withProperties(&amqp.Properties{UserID: []byte("alice")})
		s.Transfer(&endpoint.Outgoing{Tail: forged})
		s.WantOutcomes("accepted", "rejected")
		s.Transfer(&endpoint.Outgoing{Tail: forged, Settled: true})
		forwardtest.Equal(t, "detached after a presettled one", s.IsDetached(), true)
		c.Want()
	})
}

func TestModeSecondUsesWindowUntilSettled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		s := r.NewSenderWith("news", forwardtest.SenderOptions{SettleMode: amqp.ReceiverSecond})
		ref := s.Transfer(&endpoint.Outgoing{Tail: forwardtest.Encode("x", 0), HoldSettle: true})
		s.WantOutcomes("accepted")
		s.WantCredit(credit - 1)
		s.Link.Settle(ref, amqp.Accepted{}, nil)
		s.WantCredit(credit)
	})
}

func TestG07RelayEvictsAddresses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		const maxRoutes = 256
		s := r.NewSender("")
		for i := range 3 * maxRoutes {
			s.Transfer(&endpoint.Outgoing{Tail: withProperties(&amqp.Properties{To: fmt.Sprint("news.", i)})})
		}
		if n := r.Table.Len(); n == 0 || n > maxRoutes {
			t.Errorf("%d addresses are cached, want 1 to %d", n, maxRoutes)
		}
		s.Disconnect()
		forwardtest.Equal(t, "addresses", r.Table.Len(), 0)
	})
}

func TestMemoryIsPolledFasterOnceIdlenessEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		const interval, idleInterval = 100 * time.Millisecond, 200 * time.Millisecond
		time.Sleep(time.Second + time.Millisecond) // just after a poll
		r.Budget.Charge(1)
		defer r.Budget.Release(1)
		time.Sleep(idleInterval)

		r.Budget.Charge(r.Budget.Limit())
		defer r.Budget.Release(r.Budget.Limit())
		time.Sleep(interval)
		forwardtest.Equal(t, "level", r.Subscribers.Memory.Level(), store.PressureFull)
	})
}

// A stream that the router still tracked would look stalled, and its link would be detached.
func TestG07CompleteStreamIsForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c, s := r.Subscribe("news", 1), r.NewSender("news")
		s.Transfer(&endpoint.Outgoing{Tail: forwardtest.Encode("film", forwardtest.ReadAhead+1<<20)})
		c.Want("film")
		s.WantOutcomes("accepted")
		r.Tick(2 * forwardtest.TimeoutTicks)
		forwardtest.Equal(t, "detached", s.IsDetached(), false)
	})
}

func TestG07AbortedStreamIsForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c, s := r.Subscribe("news", 0), r.NewSender("news")
		ref := s.Transfer(&endpoint.Outgoing{Tail: forwardtest.Encode("film", 2*forwardtest.ReadAhead)})
		forwardtest.Equal(t, "copies that hold up the stream", c.Subscriber.Status().Waiting, 1)
		forwardtest.Equal(t, "aborted", s.Link.Abort(ref), true)
		c.Grant(1)
		c.Want()
		s.WantCredit(credit)
		r.Tick(2 * forwardtest.TimeoutTicks)
		forwardtest.Equal(t, "detached", s.IsDetached(), false)
	})
}
