package forward

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// recordingOrigin records what the sender of a delivery learns.
type recordingOrigin struct {
	outcomes []outcomeKind
	unknown  bool
}

func (o *recordingOrigin) settle(_ *Delivery, v outcomeKind, _ *amqp.Error, _ *endpoint.Batch) {
	o.outcomes = append(o.outcomes, v)
}

func (o *recordingOrigin) outcomeUnknown(bool) { o.unknown = true }

func (*recordingOrigin) aborted(*Delivery, *endpoint.Batch) {}

func (o *recordingOrigin) expect(t *testing.T, when string, want ...outcomeKind) {
	t.Helper()
	if !slices.Equal(o.outcomes, want) {
		t.Errorf("%s the sender has the outcomes %v, want %v", when, o.outcomes, want)
	}
}

// withCopies returns a distributed end-to-end message with that many unfinished copies. If stored, the store has it too.
func withCopies(copies int, stored bool) (*Delivery, *recordingOrigin) {
	sender := &recordingOrigin{}
	d := newOwnDelivery(sender, nil, nil)
	if stored {
		d.awaitStoreLocked()
	}
	for range copies {
		d.AddPending()
	}
	d.Distributed(nil)
	return d, sender
}

func TestHighestOutcomeCountsInAnyOrder(t *testing.T) {
	ascending := []outcomeKind{noReceiver, released, modified, rejected, accepted}
	for i, high := range ascending {
		for _, low := range ascending[:i] {
			var lowFirst, highFirst outcome
			lowFirst.merge(low, nil)
			lowFirst.merge(high, nil)
			highFirst.merge(high, nil)
			highFirst.merge(low, nil)
			if lowFirst.best != high || highFirst.best != high {
				t.Errorf("%v and %v give %v, and %v in reverse", low, high, lowFirst.best, highFirst.best)
			}
		}
	}
}

func TestFirstRejectionKeepsItsError(t *testing.T) {
	var o outcome
	first := &amqp.Error{Condition: "test:first"}
	o.merge(rejected, first)
	o.merge(rejected, &amqp.Error{Condition: "test:second"})
	if o.err != first {
		t.Errorf("the error is %v", o.err)
	}
}

func TestFirstAcceptedCopyAnswersTheSenderOnce(t *testing.T) {
	d, sender := withCopies(3, false)
	d.done(rejected, nil, nil)
	sender.expect(t, "after a rejected copy")
	d.done(accepted, nil, nil)
	sender.expect(t, "after an accepted copy", accepted)
	d.done(released, nil, nil)
	sender.expect(t, "after the last copy", accepted)
}

func TestG01StoredMessageWaitsForTheStore(t *testing.T) {
	for name, test := range map[string]struct {
		copy   outcomeKind
		result store.Result
		want   outcomeKind
	}{
		"committed":                   {rejected, store.Result{Kind: store.Committed}, accepted},
		"rejected":                    {accepted, store.Result{Kind: store.Rejected}, rejected},
		"unmatched":                   {modified, store.Result{Kind: store.Unmatched}, modified},
		"forwarded with a higher one": {released, store.Result{Kind: store.Forwarded, State: amqp.Accepted{}}, accepted},
		"forwarded with a lower one":  {accepted, store.Result{Kind: store.Forwarded, State: amqp.Released{}}, accepted},
	} {
		t.Run(name, func(t *testing.T) {
			d, sender := withCopies(1, true)
			d.done(test.copy, nil, nil)
			sender.expect(t, "before the store's result")
			d.Done(test.result)
			sender.expect(t, "after the store's result", test.want)
		})
	}
}

func TestG01UnknownResultIsNoOutcome(t *testing.T) {
	d, sender := withCopies(1, true)
	d.Done(store.Result{Kind: store.Unknown})
	d.done(accepted, nil, nil)
	sender.expect(t, "in the end")
	if !sender.unknown {
		t.Error("the sender has not learned that the outcome is unknown")
	}
}

func TestCanceledMessageDoesNotWaitForTheStore(t *testing.T) {
	d, sender := withCopies(0, true)
	d.abandon(Canceled, nil)
	sender.expect(t, "after canceling", released)
	d.Done(store.Result{Kind: store.Committed})
	sender.expect(t, "after the store's result", released)
}
