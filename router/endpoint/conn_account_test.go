package endpoint

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
)

// chargedUser returns an account, and a handler that charges its connection to it. The account must end up empty.
func chargedUser(t *testing.T, memory, buffers uint64) (*account.Account, *recorder) {
	user := account.NewLedger(account.Amounts{account.ConnectionMemory: memory, account.Buffers: buffers}, nil).Account("bob")
	t.Cleanup(func() {
		if memory, buffers := user.Held(account.ConnectionMemory), user.Held(account.Buffers); memory != 0 || buffers != 0 {
			t.Errorf("%d bytes of memory and %d of buffers are still charged", memory, buffers)
		}
	})
	return user, &recorder{credit: 1000, onOpened: func(c *Conn, _ *amqp.Open) {
		if err := c.SetAccount(user); err != nil {
			t.Error(err)
		}
		c.LimitBuffers()
	}}
}

func TestG15SparseHandlesAndRefusedLinksAreCharged(t *testing.T) {
	_, h := chargedUser(t, 64<<10, 128<<10)
	runScript(t, Config{HandleMax: 8191}, false, h, func(peer *testPeer) {
		peer.helloSession()
		peer.write(0, attach(amqp.RoleReceiver, 8191, "a"))
		next[*amqp.Attach](peer)
		if d := next[*amqp.Detach](peer); !strings.Contains(d.Error.Description, "connection memory") {
			t.Errorf("got %v", d.Error)
		}
		peer.write(1, &amqp.Begin{HandleMax: 1})
		next[*amqp.Begin](peer)
		peer.write(1, attach(amqp.RoleReceiver, 8191, "b"))
		next[*amqp.Close](peer)
	})
}

func TestG15LargeFrameWaitsForABuffer(t *testing.T) {
	const buffers = 1 << 20
	user, h := chargedUser(t, 1<<20, buffers)
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		user.Charge(account.Buffers, buffers)
		peer.helloSession()
		go peer.nc.Write(amqp.AppendFrame(nil, 0, attach(amqp.RoleReceiver, 0, strings.Repeat("x", 30_000))))
		time.Sleep(2 * defaultIdleTimeout)
		if peer.c.Stats().Links != 0 {
			t.Error("the frame was read without a buffer")
		}
		user.Release(account.Buffers, buffers)
		time.Sleep(time.Second)
		next[*amqp.Attach](peer)
	})
}

func TestG15EmptyFramesWaitForTheUsersRate(t *testing.T) {
	user, h := chargedUser(t, 1<<20, 1<<20)
	runScript(t, Config{}, false, h, func(peer *testPeer) {
		peer.helloSession()
		user.Overhead.Set(10, 0)
		start := time.Now()
		for range 31 {
			if _, err := peer.nc.Write(amqp.AppendHeartbeat(nil)); err != nil {
				t.Fatal(err)
			}
		}
		if took := time.Since(start); took < 3*time.Second {
			t.Errorf("read 31 frames in %v", took)
		}
		time.Sleep(time.Second)
	})
}

// meteredHandler puts all links under one rate.
type meteredHandler struct {
	BaseHandler
	rate  account.Rate
	links [200]*Receiver // by the peer's handle
}

func (h *meteredHandler) Attached(l Link) {
	r := l.(*Receiver)
	h.links[l.Remote().Handle] = r
	r.LimitRate(&h.rate)
	r.Accept(r.AttachResponse(), 1000)
}

func (h *meteredHandler) Delivered(r *Receiver, _ *Delivery) { r.Grant(1, nil) }

func TestG15PublishRateIsCappedAndSharedAmongLinks(t *testing.T) {
	const limit, seconds = 40, 10
	for name, c := range map[string]struct {
		busy, idle uint32
		reattach   bool
	}{
		"one link": {busy: 1}, "many links": {busy: 10}, "idle links": {busy: 2, idle: 150}, "reattaching": {busy: 1, reattach: true},
	} {
		t.Run(name, func(t *testing.T) {
			h := &meteredHandler{}
			h.rate.Set(limit, time.Second)
			runScriptHandler(t, h, func(peer *testPeer) {
				peer.helloSession()
				for i := range c.busy + c.idle {
					peer.write(0, attach(amqp.RoleSender, i, fmt.Sprint(i)))
				}
				var total uint32
				sent := make([]uint32, c.busy)
				for range seconds * 100 {
					time.Sleep(10 * time.Millisecond)
					for i := range c.busy {
						peer.skip()
						if h.links[i].Credit() == 0 {
							continue
						}
						frame := transfer(total)
						frame.Handle = i
						frame.Settled = amqp.Some(true)
						peer.write(0, frame)
						total++
						sent[i]++
						if c.reattach {
							peer.write(0, &amqp.Detach{Handle: i, Closed: true})
							peer.write(0, attach(amqp.RoleSender, i, fmt.Sprint("again", total)))
						}
					}
				}
				least := uint32(limit * seconds * 9 / 10)
				if total < least || total > limit*(seconds+1)+c.busy {
					t.Errorf("sent %d messages, want about %d", total, limit*seconds)
				}
				for i, n := range sent {
					if n < total/c.busy/2 {
						t.Errorf("link %d got less than half of its share: %v", i, sent)
					}
				}
				h.rate.Set(account.Unlimited, 0)
				synctest.Sleep(2 * time.Second)
				h.links[0].Grant(0, nil)
				if credit := h.links[0].Credit(); credit != 1000 {
					t.Errorf("credit is %d after the cap was lifted", credit)
				}
			})
		})
	}
}
