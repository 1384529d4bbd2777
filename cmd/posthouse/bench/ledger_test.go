package bench

import (
	"context"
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
		first, _ := l.admit(ctx)
		time.Sleep(2 * time.Second)
		l.deliver(first)
		l.admit(ctx) // this one is lost
		l.deliver(first)
		if _, ok := l.admit(ctx); ok {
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
