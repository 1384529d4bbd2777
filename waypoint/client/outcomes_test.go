package client

import (
	"context"
	"errors"
	"math"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// publishToScript publishes n messages to a node that stays silent until it has all of them, and then sends the given frames.
// The node does not answer messages that are resent.
func publishToScript(t *testing.T, n int, frames ...amqp.Performative) (context.Context, []*Receipt) {
	t.Helper()
	c := connectToScript(t, func(frame amqp.Frame) (reply []byte) {
		performative, _, _ := amqp.DecodePerformative(frame.Body)
		switch p := performative.(type) {
		case *amqp.Attach:
			if p.Role == amqp.RoleSender {
				zero := amqp.Some[uint32](0)
				flow := amqp.Flow{
					NextIncomingID: zero, IncomingWindow: uint32(n),
					Handle: amqp.Some(p.Handle), DeliveryCount: zero, LinkCredit: amqp.Some(uint32(n)),
				}
				return amqp.AppendFrame(answer(frame, ignoreCredit), frame.Channel, &flow)
			}
		case *amqp.Transfer:
			if isLast := p.DeliveryID.Value == uint32(n-1); isLast {
				for _, f := range frames {
					reply = amqp.AppendFrame(reply, frame.Channel, f)
				}
				frames = nil
			}
			return reply
		}
		return answer(frame, ignoreCredit)
	})
	t.Cleanup(func() { c.Close() })
	ctx, cancel := context.WithTimeout(t.Context(), defaultTimeout/2)
	t.Cleanup(cancel)
	p, err := c.NewPublisher(ctx, "jobs", &PublisherOptions{Window: n})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Abort)
	receipts := make([]*Receipt, n)
	for i := range receipts {
		if receipts[i], err = p.PublishAsync(ctx, Message{}); err != nil {
			t.Fatal(err)
		}
	}
	return ctx, receipts
}

// settle returns the frame with which a node settles the messages from first through last.
func settle(first, last int, outcome amqp.DeliveryState) *amqp.Disposition {
	return &amqp.Disposition{Role: amqp.RoleReceiver, First: uint32(first), Last: uint32(last), Settled: true, State: outcome}
}

func TestSlowMessageDoesNotDelayLaterOutcomes(t *testing.T) {
	ctx, receipts := publishToScript(t, 4, settle(0, 0, amqp.Accepted{}), settle(3, 3, amqp.Released{}), settle(2, 2, amqp.Accepted{}))
	for i, want := range map[int]error{0: nil, 2: nil, 3: ErrNoConsumer} {
		if err := receipts[i].Wait(ctx); !errors.Is(err, want) {
			t.Errorf("message %d: got %v, want %v", i, err, want)
		}
	}
	select {
	case <-receipts[1].Done():
		t.Errorf("message 1 has no outcome, but has the result %v", receipts[1].Wait(ctx))
	default:
	}
}

// A session's delivery-ids start again at 0 after 2^32 messages, and one disposition can span that point.
func TestOutcomesAcrossTheLastDeliveryID(t *testing.T) {
	across := &amqp.Disposition{Role: amqp.RoleReceiver, First: math.MaxUint32, Last: 1, Settled: true, State: amqp.Accepted{}}
	last := &amqp.Disposition{Role: amqp.RoleReceiver, First: math.MaxUint32, Last: math.MaxUint32, Settled: true, State: amqp.Released{}}
	ctx, receipts := publishToScript(t, 2, last, across)
	for i, receipt := range receipts {
		if err := receipt.Wait(ctx); err != nil {
			t.Errorf("message %d was accepted, but has the result %v", i, err)
		}
	}
}

// orderRecorder is a frameHandler that lists the links whose outcomes have arrived out of order.
type orderRecorder struct {
	frameHandler
	links []string
}

func (r *orderRecorder) settledOutOfOrder(name string) { r.links = append(r.links, name) }

func TestOnlyOutcomesOutOfOrderAreReported(t *testing.T) {
	accept := func(first, last int) *amqp.Disposition { return settle(first, last, amqp.Accepted{}) }
	begin := &amqp.Begin{RemoteChannel: amqp.Some[uint16](0)}
	attach := &amqp.Attach{Name: "link", Role: amqp.RoleReceiver}
	update := &amqp.Disposition{Role: amqp.RoleReceiver, State: amqp.Received{}}
	ofReceivedMessage := &amqp.Disposition{Role: amqp.RoleSender, First: 7, Last: 7, Settled: true}
	for _, test := range []struct {
		name   string
		frames []amqp.Performative
		want   []string
	}{
		{"consecutive ranges", []amqp.Performative{accept(0, 9), accept(10, 10), accept(11, 20)}, nil},
		{"a new session on the same channel", []amqp.Performative{accept(0, 9), begin, attach, accept(0, 0)}, nil},
		{"a message that the client has received", []amqp.Performative{ofReceivedMessage}, nil},
		{"a skipped message", []amqp.Performative{accept(0, 9), accept(11, 11)}, []string{"link"}},
		{"a message that stays unsettled", []amqp.Performative{update}, []string{"link"}},
	} {
		var recorder orderRecorder
		reader := newFrameReader(nil, &recorder)
		for _, performative := range append([]amqp.Performative{begin, attach}, test.frames...) {
			if err := reader.inspect(amqp.Frame{Body: performative.Append(nil)}); err != nil {
				t.Fatalf("%s: %v", test.name, err)
			}
		}
		if !slices.Equal(recorder.links, test.want) {
			t.Errorf("%s: reported %q, want %q", test.name, recorder.links, test.want)
		}
	}
}

// A draining node settles what it has received, and then detaches the link. The window is larger than the waiter's queue.
func TestOutcomesJustBeforeADetachAreNotMissed(t *testing.T) {
	const n = maxQueuedOutcomes + 100
	// One further message triggers the node's frames. It gets no outcome, because the detach can interrupt its send.
	ctx, receipts := publishToScript(t, n+1, settle(0, n-1, amqp.Accepted{}), &amqp.Detach{Closed: true})
	for i, receipt := range receipts[:n] {
		if err := receipt.Wait(ctx); err != nil {
			t.Fatalf("message %d was accepted, but has the result %v", i, err)
		}
	}
}
