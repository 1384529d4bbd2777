package buffer

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

var window = Window{Copies: 8, Bytes: 400, Timeout: 10 * time.Second}

// fixture is a buffer that records its drops.
type fixture struct {
	Buffer
	pool  *endpoint.Budget
	drops []delivery.Cause
}

func newFixture() *fixture {
	q := &fixture{pool: endpoint.NewBudget(1 << 20)}
	q.Config = Config{
		Window: window, Memory: NewMemoryMonitor(q.pool, func() {}).Of(q.pool.For("receiver")),
		Dropped: func(_ *delivery.Delivery, _ int, cause delivery.Cause, _ *endpoint.Batch) {
			q.drops = append(q.drops, cause)
		},
	}
	return q
}

// offer distributes a message to the buffer alone. Of like, it uses size, Paced and Expires.
func (q *fixture) offer(like Copy) Copy {
	message := content.New(endpoint.NewMessage(make([]byte, like.size), q.pool.For("publisher")), wire.FormatAMQP)
	message.KeepUnchanged()
	d := delivery.NewLocal(nil, delivery.Envelope{OnEnqueue: true}, message)
	d.Pace(nil)
	c := q.NewCopy(d)
	c.Paced = like.Paced
	c.Expires = like.Expires
	q.Add(c, false, nil)
	d.Distributed(nil)
	return c
}

func (q *fixture) want(t *testing.T, copies int, drops ...delivery.Cause) {
	t.Helper()
	if q.Len() != copies || !slices.Equal(q.drops, drops) {
		t.Fatalf("%d copies wait after the drops %v, want %d after %v", q.Len(), q.drops, copies, drops)
	}
	q.drops = nil
}

// close empties the buffer, and checks that nothing stays charged.
func (q *fixture) close(t *testing.T) {
	t.Helper()
	for q.Len() > 0 {
		q.Remove(0, nil)
	}
	q.Shrink()
	if q.pool.Used() != 0 || q.Memory.Held() != 0 {
		t.Errorf("%d bytes stay charged, %d of them to the receiver", q.pool.Used(), q.Memory.Held())
	}
}

func TestSingleCopyMayExceedTheWindow(t *testing.T) {
	q := newFixture()
	defer q.close(t)
	q.offer(Copy{size: 2 * window.Bytes})
	q.want(t, 1)
	q.offer(Copy{size: 1})
	q.want(t, 1, delivery.DropWindow)
}

func TestG07NothingIsBufferedWithoutMemory(t *testing.T) {
	q := newFixture()
	defer q.close(t)
	q.Memory.Charge(q.pool.Limit())
	defer q.Memory.Release(q.pool.Limit())
	q.offer(Copy{size: 1, Paced: true})
	q.want(t, 0, delivery.DropMemory)
}

func TestPacedCopyExpiresOnlyWhenTheBufferStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := newFixture()
		defer q.close(t)
		q.offer(Copy{})
		q.offer(Copy{Expires: true})
		q.offer(Copy{Expires: true, Paced: true})
		q.offer(Copy{})

		time.Sleep(window.Timeout)
		q.Remove(0, nil)
		q.Sweep(time.Now(), Rules{}, nil)
		q.want(t, 2, delivery.DropTime)

		time.Sleep(window.Timeout)
		q.Sweep(time.Now(), Rules{}, nil)
		q.want(t, 1, delivery.DropTime)
	})
}

func TestIdleReceiversCopiesExpireOnlyWhileMemoryIsShort(t *testing.T) {
	q := newFixture()
	defer q.close(t)
	q.offer(Copy{size: 1})
	later := time.Now().Add(window.Timeout)
	q.Sweep(later, Rules{Idle: true}, nil)
	q.want(t, 1)

	q.Memory.Charge(q.pool.Limit())
	defer q.Memory.Release(q.pool.Limit())
	q.Sweep(later, Rules{}, nil)
	q.want(t, 1)
	q.Sweep(later, Rules{Idle: true}, nil)
	q.want(t, 0, delivery.DropTime)
}

func TestG15RoomForLargeMessagesDependsOnlyOnTheUsersOwnMemory(t *testing.T) {
	for holder, want := range map[string]int{"another user": minCopies, "receiver": 2} {
		q := newFixture()
		q.pool = endpoint.NewBudget(1 << 30)
		q.Memory = NewMemoryMonitor(q.pool, func() {}).Of(q.pool.For("receiver"))
		q.Window.Bytes = 4 << 20
		q.pool.For(holder).Charge(400 << 20)
		for range minCopies {
			q.offer(Copy{size: 2 << 20})
		}
		if q.Len() != want {
			t.Errorf("%q holds 40%% of the memory: %d large messages fit, want %d", holder, q.Len(), want)
		}
	}
}
