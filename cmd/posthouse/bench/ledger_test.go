package bench

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestADuplicateNeitherHidesALossNorOpensTheWindow(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		start := time.Now()
		l := newLedger(1)
		first, _, _ := l.admit(ctx, time.Time{})
		time.Sleep(2 * time.Second)
		l.deliver(first)
		l.admit(ctx, time.Time{}) // this one is lost
		l.deliver(first)
		if _, _, ok := l.admit(ctx, time.Time{}); ok {
			t.Error("a full window admitted a message")
		}
		l.awaitDeliveries(t.Context(), time.Minute)

		got := summarize(Config{Bodies: [][]byte{nil}}, start, []*ledger{l})
		const took = 2 * time.Second
		want := Result{Sent: 2, Missing: 1, Duplicates: 1, Seconds: 2, Rate: 0.5, Delivered: Latency{took, took, took, took}}
		if *got != want || got.Check() == nil {
			t.Errorf("got %+v with error %v, want %+v with an error", got, got.Check(), want)
		}
	})
}

func TestAStallCountsForEveryMessageThatWasDue(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		l := newLedger(1)
		pace := schedule{start: time.Now()}
		for i := range 5 {
			due := pace.await(t.Context(), time.Duration(i)*time.Second)
			id, sent, _ := l.admit(t.Context(), due)
			arrive := func() {
				l.confirm(sent)
				l.deliver(id)
			}
			if i == 0 {
				time.AfterFunc(3*time.Second, arrive)
			} else {
				arrive()
			}
		}
		want := []time.Duration{3 * time.Second, 2 * time.Second, time.Second, 0, 0}
		if !slices.Equal(l.delivered, want) || !slices.Equal(l.confirmed, want) {
			t.Errorf("delivered after %v and confirmed after %v, want %v", l.delivered, l.confirmed, want)
		}
	})
}

func TestAShortRunDoesNotReportMoreThanItsRate(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		l := newLedger(1)
		id, start, _ := l.admit(t.Context(), time.Time{})
		time.Sleep(time.Millisecond)
		l.deliver(id)
		if got := summarize(Config{Bodies: [][]byte{nil}, Rate: 1}, start, []*ledger{l}); got.Rate != 1 {
			t.Errorf("got %v messages per second, want 1", got.Rate)
		}
	})
}
