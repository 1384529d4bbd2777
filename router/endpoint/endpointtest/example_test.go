package endpointtest_test

import (
	"context"
	"fmt"
	"log"
	"net"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// echo is the server under test. It has one address, "echo", which sends each message back to the client.
type echo struct {
	endpoint.BaseHandler
	out *endpoint.Sender
}

func (e *echo) Attached(l endpoint.Link) {
	switch l := l.(type) {
	case *endpoint.Receiver:
		if address := l.Remote().Target.Address; address != "echo" {
			l.Refuse(amqp.Errorf(amqp.ErrCondNotFound, "there is no address %q", address))
			return
		}
		l.Accept(l.AttachResponse(), 1)
	case *endpoint.Sender:
		e.out = l
		l.Accept(l.AttachResponse())
	}
}

func (e *echo) Delivered(in *endpoint.Receiver, d *endpoint.Delivery) {
	defer in.Grant(1, nil)
	if e.out == nil {
		in.Settle(d.Ref, amqp.Released{}, nil)
		return
	}
	if _, err := e.out.Send(&endpoint.Outgoing{Tail: d.Message.Bytes()}, nil); err != nil {
		in.Settle(d.Ref, amqp.Released{}, nil)
		return
	}
	in.Settle(d.Ref, amqp.Accepted{}, nil)
}

// connectToEcho starts a server, and returns the client's end of a connection to it.
func connectToEcho() net.Conn {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	client := must(net.Dial("tcp", listener.Addr().String()))
	go endpoint.Accept(must(listener.Accept()), endpoint.Config{ContainerID: "echo"}, &echo{}).Run(context.Background())
	return client
}

func must[T any](v T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return v
}

// A client sends a message, receives one, and sees why the server refuses a link.
func Example() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	c := must(endpointtest.New(ctx, connectToEcho(), endpoint.Config{}))
	defer c.Close()

	in := must(c.Receiver(ctx, amqp.Attach{Source: &amqp.Source{Address: "echo"}}, 10))
	out := must(c.Sender(ctx, "echo"))
	hello := &amqp.Message{Data: [][]byte{[]byte("hello")}}
	outcome := must(out.Transfer(ctx, endpoint.Outgoing{Tail: hello.Append(nil)}))
	fmt.Printf("sent: %T\n", outcome)

	m := must(in.Receive(ctx))
	m.Settle(amqp.Accepted{})
	fmt.Printf("received: %s\n", m.Data[0])

	_, err := c.Sender(ctx, "other")
	fmt.Println("refused:", err)
	// Output:
	// sent: amqp.Accepted
	// received: hello
	// refused: amqp:not-found: there is no address "other"
}

// A test sends a message in two frames, and could do anything between them.
func ExampleFrameConn() {
	socket := connectToEcho()
	defer socket.Close()
	c := endpointtest.NewFrameConn(socket, time.Minute)
	check := func(err error) {
		if err != nil {
			log.Panic(err)
		}
	}

	check(c.OpenLink("example", 100, amqp.Attach{Name: "out", Role: amqp.RoleSender, Target: &amqp.Target{Address: "echo"}}))
	must(c.AwaitCredit())
	message := (&amqp.Message{Data: [][]byte{[]byte("hello")}}).Append(nil)
	first := &amqp.Transfer{DeliveryID: amqp.Some(uint32(0)), DeliveryTag: []byte{0}, MessageFormat: amqp.Some(uint32(0)), More: true}
	check(c.Write(first, message[:4]))
	check(c.Write(&amqp.Transfer{}, message[4:]))

	disposition, _, err := endpointtest.Next[*amqp.Disposition](c)
	check(err)
	fmt.Printf("without a receiver: %T\n", disposition.State)
	// Output: without a receiver: amqp.Released
}
