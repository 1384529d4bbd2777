package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"

	amqp091 "github.com/rabbitmq/amqp091-go"
)

// rabbitBin holds Debian's scripts. The wrappers in /usr/sbin would switch to the user rabbitmq.
const rabbitBin = "/usr/lib/rabbitmq/bin/"

// rabbit is a RabbitMQ cluster. The topic is a fanout exchange, and a subscription is a quorum queue. Node 0 leads the
// queues, and clients connect to node 1.
type rabbit struct {
	servers
	epmd   *process // Erlang's name server
	ports  [3]int
	window int
	queues int
}

const rabbitConfig = `
listeners.tcp.1 = %s
log.console = true
log.file = false
queue_leader_locator = client-local
cluster_formation.peer_discovery_backend = classic_config
cluster_formation.classic_config.nodes.1 = a@localhost
cluster_formation.classic_config.nodes.2 = b@localhost
cluster_formation.classic_config.nodes.3 = c@localhost
`

func (r *rabbit) start() error {
	r.ports = freePorts()
	distribution, epmdPort := freePorts(), freePorts()[0]
	common := []string{
		"HOME=" + r.dir, fmt.Sprint("ERL_EPMD_PORT=", epmdPort), "ERL_EPMD_ADDRESS=127.0.0.1",
		"ERL_FLAGS=-kernel inet_dist_use_interface {127,0,0,1}",
		"RABBITMQ_CONF_ENV_FILE=" + filepath.Join(r.dir, "none"),
		"RABBITMQ_ENABLED_PLUGINS_FILE=" + filepath.Join(r.dir, "plugins"),
		"RABBITMQ_MNESIA_BASE=" + r.dir, "RABBITMQ_LOG_BASE=" + r.dir,
		"RABBITMQ_SCHEDULER_BIND_TYPE=u", // the nodes share their cores, so their threads must be free to move
		"RUNNING_UNDER_SYSTEMD=true",     // the script then execs the server, which keeps the pid
	}
	if err := os.WriteFile(filepath.Join(r.dir, ".erlang.cookie"), []byte(rand.Text()), 0o400); err != nil {
		return err
	}
	epmd := &process{args: []string{"epmd"}, env: common, log: filepath.Join(r.dir, "epmd.log")}
	if err := epmd.start(); err != nil {
		return err
	}
	r.epmd = epmd
	for i, name := range nodeNames {
		file := filepath.Join(r.dir, name+".conf")
		if err := os.WriteFile(file, fmt.Appendf(nil, rabbitConfig, loopback(r.ports[i])), 0o600); err != nil {
			return err
		}
		env := append([]string{
			"RABBITMQ_NODENAME=" + name + "@localhost", "RABBITMQ_CONFIG_FILE=" + file,
			fmt.Sprint("RABBITMQ_DIST_PORT=", distribution[i]),
		}, common...)
		if err := r.add(env, rabbitBin+"rabbitmq-server"); err != nil {
			return err
		}
		// Nodes that start together can form separate clusters.
		if err := r.await(2*timeout, func() error { return r.withChannel(i, nil) }); err != nil {
			return err
		}
	}
	ctl := exec.Command(rabbitBin+"rabbitmqctl", "-n", "a@localhost", "await_online_nodes", "3", "--timeout", "60")
	ctl.Env = append(os.Environ(), common...)
	if out, err := ctl.CombinedOutput(); err != nil {
		return fmt.Errorf("the nodes have not formed one cluster: %w: %s", err, out)
	}
	return nil
}

func (r *rabbit) stop() {
	if r.epmd != nil {
		stopAll(syscall.SIGKILL, r.epmd)
	}
	r.servers.stop()
}

func (r *rabbit) dial(node int) (*amqp091.Connection, *amqp091.Channel, error) {
	conn, err := amqp091.Dial("amqp://guest:guest@" + loopback(r.ports[node]))
	if err != nil {
		return nil, nil, err
	}
	r.closers = append(r.closers, func() { conn.Close() })
	ch, err := conn.Channel()
	return conn, ch, err
}

// withChannel calls f, if it is not nil, with a temporary connection to a node.
func (r *rabbit) withChannel(node int, f func(*amqp091.Channel) error) error {
	conn, ch, err := r.dial(node)
	if err != nil {
		return err
	}
	defer conn.Close()
	if f == nil {
		return nil
	}
	return f(ch)
}

func (r *rabbit) createTopic(subscriptions int) error {
	return r.withChannel(0, func(ch *amqp091.Channel) error {
		err := ch.ExchangeDeclare(topic, "fanout", true, false, false, false, nil)
		arguments := amqp091.Table{"x-queue-type": "quorum", "x-quorum-initial-group-size": 3}
		for ; r.queues < subscriptions && err == nil; r.queues++ {
			if _, err = ch.QueueDeclare(subscriptionName(r.queues), true, false, false, false, arguments); err == nil {
				err = ch.QueueBind(subscriptionName(r.queues), "", topic, false, nil)
			}
		}
		return err
	})
}

// reset deletes the queues, so that the next measurement can use the same nodes.
func (r *rabbit) reset() error {
	r.disconnect()
	err := r.withChannel(0, func(ch *amqp091.Channel) (err error) {
		for ; r.queues > 0 && err == nil; r.queues-- {
			_, err = ch.QueueDelete(subscriptionName(r.queues-1), false, false, false)
		}
		return err
	})
	if err == nil {
		_, err = r.settle()
	}
	return err
}

// verify disconnects the clients, because a queue counts unacknowledged messages only once they are requeued.
func (r *rabbit) verify(subscription, published, acknowledged int) error {
	r.disconnect()
	return r.withChannel(0, func(ch *amqp091.Channel) error {
		q, err := ch.QueueDeclarePassive(subscriptionName(subscription), true, false, false, false, nil)
		if err == nil && (q.Messages != published-acknowledged || q.Consumers != 0) {
			err = fmt.Errorf("the queue has %d messages and %d consumers; want %d and 0",
				q.Messages, q.Consumers, published-acknowledged)
		}
		return err
	})
}

func (r *rabbit) publisher(_ context.Context, confirm func(error)) (sendFunc, error) {
	_, ch, err := r.dial(1)
	if err != nil {
		return nil, err
	}
	confirmations := ch.NotifyPublish(make(chan amqp091.Confirmation, r.window))
	go func() {
		for c := range confirmations {
			if c.Ack {
				confirm(nil)
			} else {
				confirm(errors.New("the broker sent a negative acknowledgement"))
			}
		}
	}()
	return func(body []byte) error {
		return ch.Publish(topic, "", false, false, amqp091.Publishing{DeliveryMode: amqp091.Persistent, Body: body})
	}, ch.Confirm(false)
}

func (r *rabbit) subscribe(subscription int, reader *reader) error {
	_, ch, err := r.dial(1)
	if err != nil {
		return err
	}
	if err := ch.Qos(prefetch, 0, false); err != nil {
		return err
	}
	deliveries, err := ch.Consume(subscriptionName(subscription), "", false, false, false, false, nil)
	if err != nil {
		return err
	}
	go func() {
		for d := range deliveries {
			if err := d.Ack(false); err != nil {
				reader.fail(err)
			}
			reader.receive(d.Body)
		}
	}()
	return nil
}
