package router

import (
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

// A client that subscribes to a reply address and then sends a request to another node gets the reply, because its
// interest arrives there before the request.
func TestReplyInterestPrecedesRequest(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, plain, plain, plain)
		service := receiver(t, routers[1], "questions", 100)
		reaches(t, routers[0], "questions", 1)
		client := session(t, routers[0])
		requests, err := client.NewSender(background(t), "questions", nil)
		if err != nil {
			t.Fatal(err)
		}
		lost := 0
		const count = 500
		for i := range count {
			address := fmt.Sprint("answers.", i)
			replies, err := client.NewReceiver(background(t), address, nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := requests.Send(background(t), goamqp.NewMessage([]byte(address)), &goamqp.SendOptions{Settled: true}); err != nil {
				t.Fatal(err)
			}
			request := receive(t, service)
			if destinationCount(routers[1], text(request)) == 0 {
				lost++
			}
			if err := service.AcceptMessage(background(t), request); err != nil {
				t.Fatal(err)
			}
			replies.Close(background(t))
		}
		if lost > 0 {
			t.Errorf("%d of %d requests arrived before the interest in their reply address", lost, count)
		}
	})
}
