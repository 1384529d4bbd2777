package storeclient

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Each user has one request open. A browser that detaches passes its turn on only when the leader has answered.
func TestG15BrowsersOfOneUserTakeTurns(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.answerQueues = true
		w.startLeaders()
		requests := make(chan string, 100)
		replies := make(chan func(proto.Message, error), 100)
		w.hub("b").Handle(1, func(_ string, req proto.Message, reply func(proto.Message, error)) {
			replies <- reply
			requests <- req.(*pb.BrowseRequest).Address
		})
		browse := func(user string) store.Subscription {
			req := store.SubscribeRequest{Owner: user, Browse: true, Source: &amqp.Source{Address: user}}
			b := w.client.Subscribe(req, &consumer{t: t})
			b.Credit(0, 1, false)
			return b
		}
		newRequests := func() (addresses []string) {
			advance(100 * time.Millisecond)
			for len(requests) > 0 {
				addresses = append(addresses, <-requests)
			}
			return addresses
		}

		first := browse("mallory")
		want(t, newRequests(), "mallory")
		for range 10 {
			browse("mallory")
		}
		browse("alice")
		want(t, newRequests(), "alice")
		first.Detach(store.DetachInfo{}, func(*amqp.Error) {})
		want(t, newRequests())
		answerFirst := <-replies
		answerFirst(new(pb.BrowseResponse), nil)
		want(t, newRequests(), "mallory")
	})
}
