package endpoint_test

import (
	"context"
	"fmt"
	"log"
	"net"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// printer is a server that prints each message that it gets.
type printer struct{ endpoint.BaseHandler }

func (printer) Attached(l endpoint.Link) {
	r, isReceiver := l.(*endpoint.Receiver)
	if !isReceiver {
		l.Refuse(amqp.Errorf(amqp.ErrCondNotAllowed, "this server only receives"))
		return
	}
	const credit = 10
	r.Accept(r.AttachResponse(), credit)
}

func (printer) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	defer r.Grant(1, nil) // replaces the credit that this message has used
	m, err := amqp.DecodeMessage(d.Message.Bytes())
	if err != nil {
		r.Settle(d.Ref, amqp.Rejected{Error: amqp.Errorf(amqp.ErrCondDecodeError, "%v", err)}, nil)
		return
	}
	fmt.Println("received:", m.Value)
	r.Settle(d.Ref, amqp.Accepted{}, nil)
}

// A small server, and a go-amqp client that sends it one message.
func Example_server() {
	ctx := context.Background()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	defer listener.Close()
	go func() {
		for {
			socket, err := listener.Accept()
			if err != nil {
				return
			}
			go endpoint.Accept(socket, endpoint.Config{ContainerID: "printer"}, printer{}).Run(ctx)
		}
	}()

	conn, err := goamqp.Dial(ctx, "amqp://"+listener.Addr().String(), nil)
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		log.Fatal(err)
	}
	sender, err := session.NewSender(ctx, "greetings", nil)
	if err != nil {
		log.Fatal(err)
	}
	if err := sender.Send(ctx, &goamqp.Message{Value: "hello"}, nil); err != nil {
		log.Fatal(err)
	}
	// Output: received: hello
}
