package delivery_test

import (
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
)

// waitForSubscriber distributes m as if an active subscriber had no credit for it, and returns it.
func waitForSubscriber(m *forwardtest.Message, pacer *delivery.Pacer) *forwardtest.Message {
	m.OnEnqueue = true
	m.Pace(pacer)
	m.AddWaiter()
	m.Record(delivery.Accepted, nil)
	m.Distributed(nil)
	return m
}

// The message has used one credit already, so it must not also absorb the credit that another message returns.
func TestPacedMessageWithoutAnOutcomeWithholdsNoFurtherCredit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		s := r.NewSender("news")
		m := r.NewMessage("x", 0)
		m.OnEnqueue = true
		m.Pace(&delivery.Pacer{Link: s.AtRouter, Limit: 1000})
		m.AddPart() // a copy that another router has not answered
		m.Distributed(nil)

		s.AtRouter.Grant(1, nil)
		s.WantCredit(forwardtest.LinkCredit + 1)
	})
}

func TestG07PacerDefersOutcomesAndThenClosesTheWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		link := r.NewSender("news").AtRouter
		pacer := &delivery.Pacer{Link: link, Limit: 1000, MayThrottle: true}
		waitForSubscriber(r.NewMessage("within the limit", 600), pacer).WantResults(delivery.Accepted)
		second := waitForSubscriber(r.NewMessage("beyond the limit", 600), pacer)
		second.WantResults()
		forwardtest.Equal(t, "closed beyond the limit", link.Session().Backpressured(), false)
		third := waitForSubscriber(r.NewMessage("far beyond the limit", 3000), pacer)
		forwardtest.Equal(t, "closed beyond four times the limit", link.Session().Backpressured(), true)

		second.MarkTaken(nil)
		second.WantResults(delivery.Accepted)
		forwardtest.Equal(t, "closed beyond three times the limit", link.Session().Backpressured(), true)
		third.MarkTaken(nil)
		forwardtest.Equal(t, "closed within the limit", link.Session().Backpressured(), false)
	})
}

func TestThrottleIgnoresAMessageThatFitsTheStreamBuffer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		session := r.NewSender("news").AtRouter.Session()
		m := r.NewMessage("x", delivery.StreamBuffer-100)
		m.Throttle(session)
		forwardtest.Equal(t, "closed", session.Backpressured(), false)
		m.Distributed(nil)
	})
}

func TestG07ThrottleLastsWhileAnEndToEndCopyWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		session := r.NewSender("news").AtRouter.Session()
		c := r.Subscribe("news", 0)
		m := r.NewMessage("x", delivery.StreamBuffer)
		m.Throttle(session)
		r.Distribute("news", m)
		forwardtest.Equal(t, "closed while the copy waits", session.Backpressured(), true)
		c.Grant(1)
		forwardtest.Equal(t, "closed while the copy is unsettled", session.Backpressured(), false)
	})
}

func TestG09ThrottleLastsForTheStoreButNotForAnIdleSubscriber(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		session := r.NewSender("news").AtRouter.Session()
		c := r.Subscribe("news", 0)
		m := r.NewMessage("x", delivery.StreamBuffer).Paced()
		m.Throttle(session)
		m.AwaitStore()
		r.Distribute("news", m)
		forwardtest.Equal(t, "closed while the store has it", session.Backpressured(), true)
		m.FinishStore(store.Result{Kind: store.Committed})
		forwardtest.Equal(t, "buffered copies", c.Subscriber.Status().Waiting, 1)
		forwardtest.Equal(t, "closed while it is only buffered", session.Backpressured(), false)
	})
}

func TestG07ThrottleLastsWhileTheOutcomeIsDeferred(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		link := r.NewSender("news").AtRouter
		m := r.NewMessage("x", delivery.StreamBuffer)
		m.Throttle(link.Session())
		waitForSubscriber(m, &delivery.Pacer{Link: link, Limit: 1000})
		forwardtest.Equal(t, "closed while it is paced", link.Session().Backpressured(), true)
		m.MarkTaken(nil)
		forwardtest.Equal(t, "closed after it is taken", link.Session().Backpressured(), false)
	})
}

func TestThrottleEndsWithARefusal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		session := r.NewSender("news").AtRouter.Session()
		m := r.NewMessage("x", delivery.StreamBuffer)
		m.Throttle(session)
		forwardtest.Equal(t, "closed before admission", session.Backpressured(), true)
		m.Refuse(delivery.Rejected, nil, nil)
		forwardtest.Equal(t, "closed afterwards", session.Backpressured(), false)
	})
}
