package buffer

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
	"unsafe"

	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// maxSize bounds the bytes of a random message.
const maxSize = 100

// bufferModel applies each operation to a buffer and to a plain list, which keeps no totals.
type bufferModel struct {
	q   *fixture
	rng *rand.Rand

	waiting []Copy
	sent    []Unsettled
	drops   []delivery.Cause
}

func TestG07RandomOperationsKeepOrderAndAccounts(t *testing.T) {
	for seed := range uint64(30) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			m := &bufferModel{q: newFixture(), rng: rand.New(rand.NewPCG(seed, 0))}
			operations := []func(){m.add, m.add, m.add, m.send, m.send, m.giveBack, m.accept, m.takeElsewhere, m.unpaceOldest, m.sweep, m.q.Shrink}
			for range 1000 {
				operations[m.rng.IntN(len(operations))]()
				m.check(t)
			}
			for len(m.sent) > 0 {
				m.accept()
			}
			m.q.close(t)
		})
	}
}

func (m *bufferModel) total(match func(Copy) bool) (u usage) {
	for _, c := range m.waiting {
		if match(c) {
			u.copies++
			u.bytes += c.size
		}
	}
	return u
}

func isPaced(c Copy) bool   { return c.Paced }
func isCounted(c Copy) bool { return !c.Paced }
func expires(c Copy) bool   { return c.Expires }

func (m *bufferModel) fits(c Copy) bool {
	u := m.total(isCounted)
	return u.copies == 0 || (u.copies < window.Copies && u.bytes+c.size <= window.Bytes)
}

func (m *bufferModel) add() {
	c := m.q.offer(Copy{size: m.rng.Int64N(maxSize), Paced: m.rng.IntN(2) == 0, Expires: m.rng.IntN(2) == 0})
	if c.Paced || m.fits(c) {
		m.waiting = append(m.waiting, c)
	} else {
		m.drops = append(m.drops, delivery.DropWindow)
	}
}

func (m *bufferModel) send() {
	if len(m.waiting) == 0 {
		return
	}
	i := m.rng.IntN(len(m.waiting))
	m.sent = append(m.sent, m.q.Retain(m.q.Copies()[i]))
	m.q.Remove(i, nil)
	m.waiting = slices.Delete(m.waiting, i, i+1)
}

func (m *bufferModel) takeSent() Unsettled {
	i := m.rng.IntN(len(m.sent))
	u := m.sent[i]
	m.sent = slices.Delete(m.sent, i, i+1)
	return u
}

func (m *bufferModel) accept() {
	if len(m.sent) > 0 {
		m.q.Forget(m.takeSent())
	}
}

func (m *bufferModel) giveBack() {
	if len(m.sent) == 0 {
		return
	}
	u := m.takeSent()
	m.q.Return(u, nil)
	if !u.retained {
		m.drops = append(m.drops, delivery.DropWindow)
		return
	}
	m.waiting = append(m.waiting, u.Copy)
	slices.SortFunc(m.waiting, func(a, b Copy) int { return cmp.Compare(a.Seq, b.Seq) })
}

func (m *bufferModel) takeElsewhere() {
	if len(m.waiting) > 0 {
		m.waiting[m.rng.IntN(len(m.waiting))].Delivery.MarkTaken(nil)
	}
}

func (m *bufferModel) unpaceOldest() {
	m.q.UnpaceOldest(1, nil)
	if i := slices.IndexFunc(m.waiting, isPaced); i >= 0 && m.fits(m.waiting[i]) {
		m.waiting[i].Paced = false
	}
}

func (m *bufferModel) sweep() {
	upTo := m.rng.Uint64N(m.q.lastSeq + 1)
	m.q.Sweep(time.Time{}, Rules{UnpaceUpTo: upTo}, nil) // too early for any timeout
	mustCount := func(c Copy) bool { return c.Paced && (c.Seq <= upTo || c.Delivery.Taken()) }
	for i, c := range m.waiting {
		switch {
		case !mustCount(c):
		case m.fits(c):
			m.waiting[i].Paced = false
		default:
			m.drops = append(m.drops, delivery.DropWindow)
		}
	}
	m.waiting = slices.DeleteFunc(m.waiting, mustCount)
}

func (m *bufferModel) check(t *testing.T) {
	q := m.q
	q.want(t, len(m.waiting), m.drops...)
	m.drops = nil
	if q.paced != m.total(isPaced) || q.counted != m.total(isCounted) || q.expiring != m.total(expires).copies {
		t.Fatalf("the totals are %+v paced, %+v counted and %d expiring for %+v", q.paced, q.counted, q.expiring, m.waiting)
	}

	charged := int64(cap(q.copies)) * int64(unsafe.Sizeof(Copy{}))
	for i, want := range m.waiting {
		if got := q.Copies()[i]; got.Delivery != want.Delivery || got.Paced != want.Paced {
			t.Fatalf("copy %d is %+v, want %+v", i, got, want)
		}
		if holdsCredit := want.Paced && !want.Delivery.Taken(); want.Delivery.IsPaced() != holdsCredit {
			t.Fatalf("copy %d holds credit: %v, want %v", i, !holdsCredit, holdsCredit)
		}
		charged += want.size + delivery.BufferedOverhead
	}
	var retained int64
	for _, u := range m.sent {
		if u.retained {
			retained += u.size
			charged += u.size + delivery.BufferedOverhead
		}
	}
	if q.unsettled != retained || retained >= window.Bytes+maxSize {
		t.Fatalf("%d unsettled bytes are retained, and %d are counted", retained, q.unsettled)
	}
	if q.pool.Used() != charged || q.Memory.Held() != charged {
		t.Fatalf("%d bytes are charged, %d of them to the receiver; want %d for both", q.pool.Used(), q.Memory.Held(), charged)
	}
}
