package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const mebibyte = 1 << 20

// deadLetterLab is a node with the queue "jobs", whose dead letters go to the queue "dead".
type deadLetterLab struct {
	*testing.T
	ctx      context.Context
	node     *testNode
	sender   *goamqp.Sender
	receiver *goamqp.Receiver
}

// newDeadLetterLab starts the node. jobsRule and deadRule are appended to the policy rules of the two queues.
func newDeadLetterLab(t *testing.T, jobsRule, deadRule string, args ...string) *deadLetterLab {
	args = append(args, "--policies", "pattern=jobs,type=queue,dead-letter-address=dead"+jobsRule)
	args = append(args, "--policies", "pattern=dead,type=queue"+deadRule)
	lab := &deadLetterLab{T: t, node: start(t, args...)}
	lab.renewDeadline()
	session := lab.node.dial(lab.ctx, "")
	var err error
	lab.sender, err = session.NewSender(lab.ctx, "jobs", nil)
	lab.must(err)
	lab.receiver, err = session.NewReceiver(lab.ctx, "jobs", nil)
	lab.must(err)
	return lab
}

// renewDeadline gives the following operations one minute. The deadline detects a stall, so a test with many messages renews it
// for each message. Otherwise the test would depend on the machine's speed, especially under the race detector.
func (lab *deadLetterLab) renewDeadline() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	lab.Cleanup(cancel)
	lab.ctx = ctx
}

func (lab *deadLetterLab) must(err error) {
	lab.Helper()
	if err != nil {
		lab.Fatal(err)
	}
}

func (lab *deadLetterLab) receive() *goamqp.Message {
	lab.Helper()
	m, err := lab.receiver.Receive(lab.ctx, nil)
	lab.must(err)
	return m
}

// reject rejects the next message with a long error, which the dead letter repeats.
func (lab *deadLetterLab) reject() {
	lab.Helper()
	reason := &goamqp.Error{Condition: "job:failed", Description: strings.Repeat("e", 3900)}
	lab.must(lab.receiver.RejectMessage(lab.ctx, lab.receive(), reason))
}

func (lab *deadLetterLab) show(name string) (s admin.Subscription) {
	lab.node.call("GET", admin.PathSubscriptions+"/"+name, "", &s)
	return s
}

func (lab *deadLetterLab) setMaxBytes(name string, limit uint64) {
	lab.Helper()
	change := fmt.Sprintf(`{"limits": {"maxBytes": %d}}`, limit)
	if code := lab.node.call("PATCH", admin.PathSubscriptions+"/"+name, change, nil); code != 200 {
		lab.Fatalf("cannot set max-bytes: status %d", code)
	}
}

// awaitMove waits until the rejected message has left "jobs", or its move has failed. It returns the reason of a
// failure.
func (lab *deadLetterLab) awaitMove() (failure string) {
	lab.Helper()
	for ; lab.show("jobs").Messages > 0; time.Sleep(2 * time.Millisecond) {
		lab.must(lab.ctx.Err())
		why := new(bytes.Buffer)
		lab.node.call("GET", admin.PathSubscriptions+"/jobs/why", "", why)
		if strings.Contains(why.String(), "has not accepted") {
			return why.String()
		}
	}
	return ""
}

// requeue returns the only dead letter, and checks that it arrives as it was sent.
func (lab *deadLetterLab) requeue(name string, sent *goamqp.Message) *goamqp.Message {
	lab.Helper()
	var result admin.RequeueResult
	if lab.node.call("POST", admin.PathSubscriptions+"/dead/requeue", "{}", &result); result.Requeued != 1 {
		lab.Fatalf("%s: not requeued: %+v", name, result)
	}
	got := lab.receive()
	sameProperties := got.ApplicationProperties["pad"] == sent.ApplicationProperties["pad"]
	sameHead := sameProperties && got.Annotations["x-pad"] == sent.Annotations["x-pad"]
	if !sameHead || got.Format != sent.Format || !bytes.Equal(got.GetData(), sent.GetData()) {
		lab.Fatalf("%s: the requeued message differs from the one that was sent", name)
	}
	return got
}

// roundTrip takes an accepted message to the dead-letter queue and back.
func (lab *deadLetterLab) roundTrip(name string, sent *goamqp.Message) {
	lab.Helper()
	lab.reject()
	if failure := lab.awaitMove(); failure != "" {
		lab.Fatalf("%s: not dead-lettered: %s", name, failure)
	}
	lab.must(lab.receiver.AcceptMessage(lab.ctx, lab.requeue(name, sent)))
}

// A messageShape returns a message with the given amount of padding in one of its sections.
type messageShape func(pad string) *goamqp.Message

func largeBody(pad string) *goamqp.Message { return goamqp.NewMessage([]byte(pad)) }

func otherFormat(pad string) *goamqp.Message {
	return &goamqp.Message{Format: 0x80013700, Data: [][]byte{[]byte(pad)}}
}

func largeProperties(pad string) *goamqp.Message {
	return &goamqp.Message{ApplicationProperties: map[string]any{"pad": pad}, Data: [][]byte{[]byte("body")}}
}

func largeAnnotations(pad string) *goamqp.Message {
	header := &goamqp.MessageHeader{TTL: time.Hour}
	return &goamqp.Message{Header: header, Annotations: goamqp.Annotations{"x-pad": pad}, Data: [][]byte{[]byte("body")}}
}

// withBody gives the messages of a shape a body of n bytes.
func withBody(shape messageShape, n int) messageShape {
	return func(pad string) *goamqp.Message {
		m := shape(pad)
		m.Data = [][]byte{make([]byte, n)}
		return m
	}
}

// ofSize returns a message whose encoding has exactly size bytes.
func (lab *deadLetterLab) ofSize(shape messageShape, size int) *goamqp.Message {
	const probe = 1000 // long enough for the 32-bit encodings
	encoded, err := shape(strings.Repeat("p", probe)).MarshalBinary()
	lab.must(err)
	return shape(strings.Repeat("p", size-len(encoded)+probe))
}

// A dead letter is larger than the message that was accepted, so it must not be held to the publisher's limits.
func TestDeadLettersMayExceedTheInlineLimit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	lab := newDeadLetterLab(t, "", "")
	for name, m := range map[string]*goamqp.Message{
		"body":                    lab.ofSize(largeBody, mebibyte),
		"annotations":             lab.ofSize(largeAnnotations, 64<<10),
		"head of a large message": lab.ofSize(withBody(largeProperties, 1000), mebibyte+900),
	} {
		lab.must(lab.sender.Send(lab.ctx, m, nil))
		lab.roundTrip(name, m)
	}
}

func TestDeadLettersStayIntactAtEverySizeBoundary(t *testing.T) {
	testenv.SoakOnly(t)
	const maxMessageSize = 5 * mebibyte
	lab := newDeadLetterLab(t, "", "", "--amqp.max-message-size", "5MiB")
	// In order: a frame and an rpc batch, an upload's part, the inline and head limit, streaming, an rpc packet.
	bodyBoundaries := []int{64 << 10, 256 << 10, mebibyte, 2 * mebibyte, 4 * mebibyte, maxMessageSize}
	for _, x := range []struct {
		name       string
		shape      messageShape
		boundaries []int
		limit      int // larger messages may be refused
	}{
		{"body", largeBody, bodyBoundaries, maxMessageSize},
		{"another format", otherFormat, bodyBoundaries, maxMessageSize},
		{"properties", largeProperties, []int{64 << 10, mebibyte}, mebibyte},
		{"annotations", largeAnnotations, []int{64 << 10}, 64 << 10},
		{"properties of a streamed message", withBody(largeProperties, 2*mebibyte), []int{3 * mebibyte}, 3*mebibyte - 40},
		{"annotations of a streamed message", withBody(largeAnnotations, 2*mebibyte), []int{2*mebibyte + 64<<10}, 2*mebibyte + 64<<10},
	} {
		for _, boundary := range x.boundaries {
			for _, offset := range []int{-4000, -40, -8, -1, 0, 1, 40} {
				size := boundary + offset
				if size > maxMessageSize {
					continue // it would end the link
				}
				name := fmt.Sprintf("%s, %d%+d bytes", x.name, boundary, offset)
				m := lab.ofSize(x.shape, size)
				lab.renewDeadline()
				if err := lab.sender.Send(lab.ctx, m, nil); err == nil {
					lab.roundTrip(name, m)
				} else if size <= x.limit {
					t.Fatalf("%s: %v", name, err)
				}
			}
		}
	}
}

// A subscriber's annotations stay in a requeued message, so each round could make it larger.
func TestDeadLettersDoNotOutgrowTheStore(t *testing.T) {
	testenv.SoakOnly(t)
	lab := newDeadLetterLab(t, ",default-max-deliveries=1", "")
	sent := lab.ofSize(largeBody, mebibyte)
	lab.must(lab.sender.Send(lab.ctx, sent, nil))
	m := lab.receive()
	for round := range 25 {
		notes := goamqp.Annotations{fmt.Sprint("x-note-", round): strings.Repeat("n", 3900)}
		lab.must(lab.receiver.ModifyMessage(lab.ctx, m, &goamqp.ModifyMessageOptions{DeliveryFailed: true, Annotations: notes}))
		if failure := lab.awaitMove(); failure != "" {
			t.Fatalf("round %d: not dead-lettered: %s", round, failure)
		}
		m = lab.requeue(fmt.Sprint("round ", round), sent)
	}
}

// A message that fills its queue's max-bytes fits again when it is requeued.
func TestRequeuedMessageStillFitsMaxBytes(t *testing.T) {
	t.Parallel()
	lab := newDeadLetterLab(t, "", "")
	m := lab.ofSize(largeBody, 10_000)
	lab.must(lab.sender.Send(lab.ctx, m, nil))
	lab.setMaxBytes("jobs", lab.show("jobs").Bytes)
	lab.roundTrip("at max-bytes", m)
}

// A dead-letter queue that could never hold a message does not take it only to drop it.
func TestDeadLetterLargerThanItsQueueIsNotMoved(t *testing.T) {
	t.Parallel()
	size := testenv.Size(10_000, mebibyte+1)
	lab := newDeadLetterLab(t, "", fmt.Sprint(",default-max-bytes=", size))
	lab.must(lab.sender.Send(lab.ctx, lab.ofSize(largeBody, size), nil))
	lab.reject()
	if failure := lab.awaitMove(); !strings.Contains(failure, "--max-bytes") {
		t.Fatalf("the move ended with %q, and the dead-letter queue is %+v", failure, lab.show("dead"))
	}
}

func TestSeekNamesTheDeadLettersThatBlockIt(t *testing.T) {
	t.Parallel()
	lab := newDeadLetterLab(t, "", ",default-max-bytes=10000")
	lab.must(lab.sender.Send(lab.ctx, lab.ofSize(largeBody, 10_000), nil))
	lab.reject()
	lab.awaitMove()

	_, err := lab.node.client().Seek(lab.ctx, admin.SeekRequest{Name: "jobs", To: "latest"})
	if !errors.Is(err, admin.ErrConflict) || !strings.Contains(err.Error(), "--max-bytes") {
		t.Fatalf("got %v, want a conflict that says how to make room for the dead letter", err)
	}
}
