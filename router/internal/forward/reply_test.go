package forward_test

import (
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// A client that subscribes to a reply address and then sends a request to another node gets the reply, because its
// interest arrives there before the request.
func TestReplyInterestPrecedesRequest(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain, Plain)
		service := Receiver(t, routers[1], "questions", 100)
		Reaches(t, routers[0], "questions", 1)
		client := Session(t, routers[0])
		requests, err := client.NewSender(Background(t), "questions", nil)
		if err != nil {
			t.Fatal(err)
		}
		lost := 0
		const count = 500
		for i := range count {
			address := fmt.Sprint("answers.", i)
			replies, err := client.NewReceiver(Background(t), address, nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := requests.Send(Background(t), goamqp.NewMessage([]byte(address)), &goamqp.SendOptions{Settled: true}); err != nil {
				t.Fatal(err)
			}
			request := Receive(t, service)
			if DestinationCount(routers[1], Text(request)) == 0 {
				lost++
			}
			if err := service.AcceptMessage(Background(t), request); err != nil {
				t.Fatal(err)
			}
			replies.Close(Background(t))
		}
		if lost > 0 {
			t.Errorf("%d of %d requests arrived before the interest in their reply address", lost, count)
		}
	})
}
