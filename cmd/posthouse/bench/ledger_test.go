package bench

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/waypoint/client"
)

func TestADuplicateNeitherHidesALossNorOpensTheWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		start := time.Now()
		l := NewLedger(1)
		first, _ := l.admit(ctx, 0, time.Time{})
		time.Sleep(2 * time.Second)
		l.Deliver(first.subject())
		l.admit(ctx, 0, time.Time{}) // this one is lost
		l.Deliver(first.subject())
		if _, ok := l.admit(ctx, 0, time.Time{}); ok {
			t.Error("a full window admitted a message")
		}
		l.awaitDeliveries(t.Context(), time.Minute)

		got := summarize(Config{Bodies: [][]byte{nil}}, start, []*Ledger{l})
		const took = 2 * time.Second
		want := Result{Sent: 2, Missing: 1, Duplicates: 1, Seconds: 2, Rate: 0.5, Delivered: Latency{took, took, took, took}}
		if *got != want || got.Check() == nil {
			t.Errorf("got %+v with error %v, want %+v with an error", got, got.Check(), want)
		}
	})
}

func TestAStallCountsForEveryMessageThatWasDue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewLedger(1)
		pace := schedule{start: time.Now()}
		for i := range 5 {
			due := pace.await(t.Context(), time.Duration(i)*time.Second)
			e, _ := l.admit(t.Context(), 0, due)
			arrive := func() {
				l.settle(e, nil)
				l.Deliver(e.subject())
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
	synctest.Test(t, func(t *testing.T) {
		l := NewLedger(1)
		e, _ := l.admit(t.Context(), 0, time.Time{})
		time.Sleep(time.Millisecond)
		l.Deliver(e.subject())
		if got := summarize(Config{Bodies: [][]byte{nil}, Rate: 1}, e.sent, []*Ledger{l}); got.Rate != 1 {
			t.Errorf("got %v messages per second, want 1", got.Rate)
		}
	})
}

func TestLedgerFindsBrokenGuarantees(t *testing.T) {
	for name, test := range map[string]struct {
		delivered string
		want      Totals
	}{
		"correct":    {"1 2", Totals{Delivered: 2}},
		"unknown":    {"1 2 4", Totals{Delivered: 3, UnknownDelivered: 1}},
		"lost":       {"2", Totals{Delivered: 1, Lost: 1}},
		"duplicated": {"1 2 2", Totals{Delivered: 2, Duplicated: 1}},
		"reordered":  {"2 1", Totals{Delivered: 2, Reordered: 1}},
		"unexpected": {"1 2 3 5", Totals{Delivered: 3, Unexpected: 2}},
	} {
		l := NewLedger(4)
		for _, outcome := range []error{nil, nil, errors.New("rejected"), client.ErrOutcomeUnknown} {
			e, _ := l.admit(t.Context(), 0, time.Time{})
			l.settle(e, outcome)
		}
		for subject := range strings.FieldsSeq(test.delivered) {
			l.Deliver(subject)
		}
		want := test.want
		want.Sent, want.Accepted, want.Rejected, want.Unknown = 4, 2, 1, 1
		if got := l.Totals(); got != want || got.OK() != (name == "correct" || name == "unknown") {
			t.Errorf("%s: got %+v (ok: %t), want %+v", name, got, got.OK(), want)
		}
	}
}
