//go:build e2e && external

package stock

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/proton"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const examples = "/usr/share/proton/examples/"

func sendWithPythonExample(t *testing.T, s *site, o *outage) {
	sendWithExample(t, s, o, "from-python", python, examples+"python/simple_send.py")
}

func sendWithCPPExample(t *testing.T, s *site, o *outage) {
	sendWithExample(t, s, o, "from-cpp", proton.CPP.Program(t, examples+"cpp/simple_send.cpp"), "--reconnect")
}

// sendWithExample runs one of Proton's simple_send programs, and simple_recv.py.
func sendWithExample(t *testing.T, s *site, o *outage, queue string, command ...string) {
	const count = 8000
	s.createQueue(t, queue)
	receiver := s.start(t, python, examples+"python/simple_recv.py", "-a", s.entry()+"/"+queue, "-m", "0")
	slowPath := cluster.NewProxy(t, s.entry())
	slowPath.Delay(500*time.Millisecond, 0) // otherwise the sender would finish before the outage

	o.awaitOthers()
	sender := s.start(t, append(command, "-a", slowPath.Address()+"/"+queue, "-m", fmt.Sprint(count))...)
	// Wait until the session window has grown. Until then Proton queues messages, and after a reconnect it sends those before
	// the earlier ones that simple_send repeats. simple_recv would discard the earlier ones as duplicates.
	receiver.await("1001")
	sender.holdUntil(o)
	o.awaitEnd()

	sender.await("all messages confirmed")
	format := "{'sequence': %d}"
	if receiver.count("int32") > 0 {
		format = "{'sequence': int32(%d)}" // as C++ encodes it
	}
	receiver.awaitLines("", numbered(format, count))
	s.awaitEmpty(t, queue)
}

func serveWithPythonExample(t *testing.T, s *site, o *outage) {
	serveWithExample(t, s, o, "to-python", python, examples+"python/server.py", "-a", s.entry()+"/to-python")
}

func serveWithCPPExample(t *testing.T, s *site, o *outage) {
	serveWithExample(t, s, o, "to-cpp", proton.CPP.Program(t, examples+"cpp/server.cpp"), s.entry(), "to-cpp")
}

// serveWithExample checks that one of Proton's servers outlives its callers and the outage.
func serveWithExample(t *testing.T, s *site, o *outage, queue string, command ...string) {
	s.createQueue(t, queue)
	s.start(t, command...)
	call := func() {
		caller := s.start(t, python, examples+"python/client.py", "-a", s.entry()+"/"+queue, "hello")
		caller.await("hello => HELLO")
		eventually(t, "the caller does not exit", caller.hasExited)
	}
	call()
	call()
	o.awaitStart()
	o.awaitEnd()
	call()
}

// shovelDefinitions moves messages from RabbitMQ's queue "out" to Posthouse's queue "shovel", and from there to
// RabbitMQ's queue "back". The arguments are the addresses of RabbitMQ and Posthouse. Both sources use AMQP 1.0, so a
// shovel discards what its destination rejects.
const shovelDefinitions = `{
  "vhosts": [{"name": "/"}],
  "users": [{"name": "guest", "password": "guest", "tags": ""}],
  "permissions": [{"user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
  "queues": [
    {"name": "out", "vhost": "/", "durable": true, "auto_delete": false, "arguments": {}},
    {"name": "back", "vhost": "/", "durable": true, "auto_delete": false, "arguments": {}}
  ],
  "parameters": [
    {"component": "shovel", "vhost": "/", "name": "out", "value": {
      "src-protocol": "amqp10", "src-uri": "amqp://%[1]s", "src-address": "/queues/out",
      "dest-protocol": "amqp10", "dest-uri": "amqp://%[2]s", "dest-address": "shovel"}},
    {"component": "shovel", "vhost": "/", "name": "back", "value": {
      "src-protocol": "amqp10", "src-uri": "amqp://%[2]s", "src-address": "shovel",
      "dest-protocol": "amqp10", "dest-uri": "amqp://%[1]s", "dest-address": "/queues/back"}}
  ]
}`

// shovelBothWays publishes to RabbitMQ before, during and after the outage, and expects each message back there.
func shovelBothWays(t *testing.T, s *site, o *outage) {
	s.createQueue(t, "shovel")
	defer func() { t.Log(s.run(t, "queue", "show", "shovel")) }() // tells which of the shovels has stopped
	backlog := numbered("backlog %d", 200)
	s.publish(t, "shovel", backlog)
	rabbit := testenv.FreeAddress(t)
	cluster.StartRabbitMQ(t, cluster.RabbitMQ{
		Config:      "listeners.tcp.2 = " + rabbit, // the definitions need an address in advance
		Definitions: fmt.Sprintf(shovelDefinitions, rabbit, s.entry()),
		Plugins:     "rabbitmq_shovel",
	})
	s.awaitEmpty(t, "shovel")
	out, err := dial(t, rabbit).NewSender(t.Context(), "/queues/out", nil)
	check(t, err)
	// With enough credit for everything, the test does not depend on how RabbitMQ renews it.
	back, err := dial(t, rabbit).NewReceiver(t.Context(), "/queues/back", &goamqp.ReceiverOptions{Credit: 20000})
	check(t, err)
	send := func(bodies []string) {
		for _, body := range bodies {
			check(t, out.Send(t.Context(), goamqp.NewMessage([]byte(body)), nil))
			time.Sleep(5 * time.Millisecond)
		}
	}
	// More messages arrive during the outage than the shovel has credit for.
	before, during, after := numbered("before %d", 5), numbered("during %d", 3000), numbered("after %d", 5)

	send(before)
	receiveAll(t, back, slices.Concat(backlog, before))
	o.awaitStart()
	send(during)
	o.awaitEnd()
	send(after)
	receiveAll(t, back, slices.Concat(during, after))
}

// receiveAll receives until each of the missing bodies has arrived.
func receiveAll(t *testing.T, receiver *goamqp.Receiver, missing []string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	for len(missing) > 0 {
		m, err := receiver.Receive(ctx, nil)
		if err != nil {
			t.Fatalf("%d messages are missing, from %q on: %v", len(missing), missing[0], err)
		}
		check(t, receiver.AcceptMessage(ctx, m))
		missing = slices.DeleteFunc(missing, func(body string) bool { return body == string(m.GetData()) })
	}
}
