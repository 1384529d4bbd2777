package delivery

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// recorder is an origin that keeps its results.
type recorder struct{ results []Result }

func (o *recorder) Settle(result Result, _ *endpoint.Batch) { o.results = append(o.results, result) }

func (o *recorder) want(t *testing.T, when string, want ...Kind) {
	t.Helper()
	var got []Kind
	for _, result := range o.results {
		got = append(got, result.Kind)
	}
	if !slices.Equal(got, want) {
		t.Fatalf("%s the sender has the results %v, want %v", when, got, want)
	}
}

// withCopies returns an end-to-end message with that many unfinished copies. The caller is its distributor.
func withCopies(copies int) (*Delivery, *recorder) {
	sender := &recorder{}
	d := New(sender, &endpoint.Delivery{Message: endpoint.NewMessage(nil, nil)})
	for range copies {
		d.AddPart()
	}
	return d, sender
}

// storing returns a distributed message that waits for the store and for one copy.
func storing() (*Delivery, *recorder) {
	d, sender := withCopies(1)
	d.AwaitStore()
	d.Distributed(nil)
	return d, sender
}

func TestHighestOutcomeCountsInAnyOrder(t *testing.T) {
	ascending := []Kind{NoReceiver, Released, Modified, Rejected, Accepted}
	for i, first := range ascending {
		for j, second := range ascending {
			d, sender := withCopies(2)
			d.Distributed(nil)
			d.Finish(first, nil, nil)
			d.Finish(second, nil, nil)
			sender.want(t, fmt.Sprintf("after %v and %v", first, second), ascending[max(i, j)])
		}
	}
}

func TestFirstRejectionKeepsItsError(t *testing.T) {
	d, sender := withCopies(2)
	d.Distributed(nil)
	first := &amqp.Error{Condition: "test:first"}
	d.Finish(Rejected, first, nil)
	d.Finish(Rejected, &amqp.Error{Condition: "test:second"}, nil)
	if err := sender.results[0].Err; err != first {
		t.Errorf("the error is %v", err)
	}
}

func TestFirstAcceptedCopyAnswersTheSenderOnce(t *testing.T) {
	d, sender := withCopies(3)
	d.Distributed(nil)
	d.Finish(Rejected, nil, nil)
	sender.want(t, "after a rejected copy")
	d.Finish(Accepted, nil, nil)
	sender.want(t, "after an accepted copy", Accepted)
	d.Finish(Released, nil, nil)
	sender.want(t, "after the last copy", Accepted)
}

func TestG01StoredMessageWaitsForTheStore(t *testing.T) {
	for name, test := range map[string]struct {
		copy   Kind
		result store.Result
		want   Kind
	}{
		"committed":                   {Rejected, store.Result{Kind: store.Committed}, Accepted},
		"rejected":                    {Accepted, store.Result{Kind: store.Rejected}, Rejected},
		"unmatched":                   {Modified, store.Result{Kind: store.Unmatched}, Modified},
		"unknown":                     {Accepted, store.Result{Kind: store.Unknown}, Unknown},
		"forwarded with a higher one": {Released, store.Result{Kind: store.Forwarded, State: amqp.Accepted{}}, Accepted},
		"forwarded with a lower one":  {Accepted, store.Result{Kind: store.Forwarded, State: amqp.Released{}}, Accepted},
	} {
		t.Run(name, func(t *testing.T) {
			d, sender := storing()
			d.Finish(test.copy, nil, nil)
			sender.want(t, "before the store's result")
			d.FinishStore(test.result)
			sender.want(t, "after the store's result", test.want)
		})
	}
}

func TestG01NoOutcomeFollowsAnUnknownResult(t *testing.T) {
	d, sender := storing()
	d.FinishStore(store.Result{Kind: store.Unknown})
	d.Finish(Accepted, nil, nil)
	sender.want(t, "in the end", Unknown)
}

func TestG01DecidedOutcomeIsNotOverridden(t *testing.T) {
	// A pacer without room defers the outcome, so a subscriber can take the message after the store has rejected it.
	sender := &recorder{}
	d := NewLocal(sender, Envelope{OnEnqueue: true}, content.New(endpoint.NewMessage([]byte("x"), nil), wire.FormatAMQP))
	d.Content.KeepUnchanged()
	d.Pace(&Pacer{Limit: 0})
	d.AddWaiter()
	d.AwaitStore()
	d.Distributed(nil)

	d.FinishStore(store.Result{Kind: store.Rejected})
	sender.want(t, "while it is paced")
	d.MarkTaken(nil)
	sender.want(t, "after a subscriber took it", Rejected)
}

func TestCanceledMessageDoesNotWaitForTheStore(t *testing.T) {
	d, sender := storing()
	d.Abandon(Canceled, nil)
	sender.want(t, "after canceling", Released)
	d.FinishStore(store.Result{Kind: store.Committed})
	sender.want(t, "after the store's result", Released)
}

func TestPresettledMessageIsAcceptedOnceACopyIsOnItsWay(t *testing.T) {
	d, sender := withCopies(1)
	d.Presettle()
	d.Distributed(nil)
	sender.want(t, "before the copy's outcome", Accepted)
}

func TestAnotherRouterLearnsWhenAndHowPacingEnds(t *testing.T) {
	for _, taken := range []bool{true, false} {
		router := &recorder{}
		d := NewFromRouter(router, &endpoint.Delivery{Message: endpoint.NewMessage(nil, nil)})
		d.OnEnqueue = true
		d.Pace(nil)
		d.AddWaiter()
		d.Record(Accepted, nil)
		d.Distributed(nil)
		if taken {
			d.MarkTaken(nil)
		}
		d.RemoveWaiter(nil)

		router.want(t, "in the end", Accepted, Accepted)
		if first, last := router.results[0], router.results[1]; !first.Interim || last.Interim || last.Buffered == taken {
			t.Errorf("taken is %v, and the results are %+v", taken, router.results)
		}
	}
}

func TestG07SubscribersRejectionIsTruncated(t *testing.T) {
	for _, short := range []*amqp.Error{nil, {Condition: "a", Description: "b"}} {
		if got := truncateReason(short); got != short {
			t.Errorf("%v became %v", short, got)
		}
	}
	long := "x" + strings.Repeat("ä", 2500) // the limit falls within a character
	got := truncateReason(&amqp.Error{Condition: "a", Description: long, Info: map[amqp.Symbol]any{"k": long}})
	if got.Condition != "a" || got.Description != long[:maxReasonBytes-1] || got.Info != nil {
		t.Errorf("a long rejection became %+v", got)
	}
}
