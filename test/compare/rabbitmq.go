package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync"
	"syscall"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// The modes of RabbitMQ. Its default link credit allows fewer unconfirmed messages than the publisher's window, so the
// other modes lift that limit in different ways.
const (
	modeDefaults    = "defaults"      // one link, and RabbitMQ's default settings
	modeHighCredit  = "high credit"   // one link, and the settings of highCreditConfig
	modeLinks       = "8 links"       // default settings; the links share one session
	modeConnections = "4 connections" // default settings; each connection has one link
)

// The roles of RabbitMQ's nodes. Credit settings apply at the node that a client connects to, so one cluster serves all modes.
const (
	rabbitLeader             = 0 // leads the queues
	rabbitDefaultFollower    = 1
	rabbitHighCreditFollower = 2
)

// rabbitServer is Debian's script. The wrapper in /usr/sbin would switch to the user rabbitmq.
const rabbitServer = "/usr/lib/rabbitmq/bin/rabbitmq-server"

// rabbit is a RabbitMQ cluster. The topic is a fanout exchange, and a subscription is a quorum queue.
type rabbit struct {
	amqpCluster
	epmd   *process // Erlang's name server
	mode   string   // of the current measurement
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
cluster_formation.discovery_retry_limit = 300
`

// highCreditConfig returns an advanced.config with which only the client limits the messages in flight. By default, a
// publishing link gets a credit of 170, a queue gets 256 for each consumer, and a session's window is 400 frames.
func highCreditConfig(window int) string {
	return fmt.Sprintf("[{rabbit, [{max_link_credit, %d}, {max_queue_credit, %d}, {max_incoming_window, %d}]}].",
		2*max(window, 1000), prefetch, 1<<16)
}

// inDebian13 returns the command line that runs args in the root file system of Debian 13. The command keeps the pid, and
// sees its working directory. It must be called after prepare has changed to the root of the checkout.
func inDebian13(args ...string) []string {
	root, _ := os.Getwd()
	return append([]string{filepath.Join(root, ".ci", "debian13"), "run"}, args...)
}

func (r *rabbit) start(window int) error {
	r.amqp = freePorts()
	r.sasl = &endpoint.Credentials{User: "guest", Password: "guest"}
	distribution, epmdPort := freePorts(), freePorts()[0]
	common := []string{
		"HOME=" + r.dir, "LC_ALL=C.UTF-8", fmt.Sprint("ERL_EPMD_PORT=", epmdPort), "ERL_EPMD_ADDRESS=127.0.0.1",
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
	epmd := &process{args: inDebian13("epmd"), env: common, log: filepath.Join(r.dir, "epmd.log")}
	if err := epmd.start(); err != nil {
		return err
	}
	r.epmd = epmd
	// A node that finds no epmd starts one as a daemon, which would outlive this program.
	if err := r.awaitListener(epmdPort); err != nil {
		return err
	}

	// The nodes must start together, because peer discovery waits for the other nodes before a node accepts clients.
	for i, name := range nodeNames {
		config, advanced := filepath.Join(r.dir, name+".conf"), filepath.Join(r.dir, name+"-advanced.config")
		if err := os.WriteFile(config, fmt.Appendf(nil, rabbitConfig, loopback(r.amqp[i])), 0o600); err != nil {
			return err
		}
		if i == rabbitHighCreditFollower {
			if err := os.WriteFile(advanced, []byte(highCreditConfig(window)), 0o600); err != nil {
				return err
			}
		}
		env := append([]string{
			"RABBITMQ_NODENAME=" + name + "@localhost", fmt.Sprint("RABBITMQ_DIST_PORT=", distribution[i]),
			"RABBITMQ_CONFIG_FILE=" + config, "RABBITMQ_ADVANCED_CONFIG_FILE=" + advanced,
		}, common...)
		if err := r.add(env, inDebian13(rabbitServer)...); err != nil {
			return err
		}
	}
	for _, port := range r.amqp {
		if err := r.awaitListener(port); err != nil {
			return err
		}
	}
	return nil
}

// awaitListener waits until a port accepts connections. RabbitMQ takes minutes to start while all cores are busy.
func (r *rabbit) awaitListener(port int) error {
	return r.await(5*timeout, func() error {
		socket, err := net.Dial("tcp", loopback(port))
		if err != nil {
			return err
		}
		return socket.Close()
	})
}

func (r *rabbit) stop() {
	if r.epmd != nil {
		stopAll(syscall.SIGKILL, r.epmd)
	}
	r.servers.stop()
}

func queueAddress(subscription int) string { return "/queues/" + subscriptionName(subscription) }

const exchangeAddress = "/exchanges/" + topic

func (r *rabbit) createTopic(subscriptions int) error {
	m, err := r.manage()
	if err != nil {
		return err
	}
	defer m.close()
	exchange := amqp.Map{{Key: "type", Value: "fanout"}, {Key: "durable", Value: true}}
	if _, err := m.request("PUT", exchangeAddress, exchange); err != nil {
		return err
	}
	arguments := amqp.Map{{Key: "x-queue-type", Value: "quorum"}, {Key: "x-quorum-initial-group-size", Value: int32(3)}}
	queue := amqp.Map{{Key: "durable", Value: true}, {Key: "arguments", Value: arguments}}
	for ; r.queues < subscriptions; r.queues++ {
		if _, err := m.request("PUT", queueAddress(r.queues), queue); err != nil {
			return err
		}
		binding := amqp.Map{
			{Key: "source", Value: topic}, {Key: "destination_queue", Value: subscriptionName(r.queues)},
			{Key: "binding_key", Value: ""}, {Key: "arguments", Value: amqp.Map{}},
		}
		if _, err := m.request("POST", "/bindings", binding); err != nil {
			return err
		}
	}
	return nil
}

// reset deletes the queues, so that the next measurement can use the same nodes.
func (r *rabbit) reset() error {
	r.disconnect()
	m, err := r.manage()
	if err != nil {
		return err
	}
	defer m.close()
	for ; r.queues > 0; r.queues-- {
		if _, err := m.request("DELETE", queueAddress(r.queues-1), nil); err != nil {
			return err
		}
	}
	_, err = r.settle()
	return err
}

// verify disconnects the clients, because a queue counts unacknowledged messages only once they are requeued. It also
// checks the queue's replicas, which shows that the nodes have formed one cluster.
func (r *rabbit) verify(subscription, published, acknowledged int) error {
	r.disconnect()
	m, err := r.manage()
	if err != nil {
		return err
	}
	defer m.close()
	got, err := m.queueState(queueAddress(subscription))
	if err != nil {
		return err
	}
	want := queueState{messages: uint64(published - acknowledged), leader: nodeNames[rabbitLeader] + "@localhost", replicas: 3}
	if got != want {
		return fmt.Errorf("the queue's state is %+v; want %+v", got, want)
	}
	return nil
}

// clientNode returns the node that publishers and subscribers connect to.
func (r *rabbit) clientNode() int {
	if r.mode == modeHighCredit {
		return rabbitHighCreditFollower
	}
	return rabbitDefaultFollower
}

// publisher sends on the mode's links in turn. They share the publisher's window.
func (r *rabbit) publisher(ctx context.Context, confirm func(error)) (sendFunc, error) {
	connections, linksPerConnection := 1, 1
	switch r.mode {
	case modeLinks:
		linksPerConnection = 8
	case modeConnections:
		connections = 4
	}
	var mu sync.Mutex // each connection confirms on its own goroutine
	confirmLocked := func(err error) {
		mu.Lock()
		defer mu.Unlock()
		confirm(err)
	}
	target := publishTarget{address: exchangeAddress, settleMode: amqp.SenderUnsettled, durable: true}
	var links []sendFunc
	for range connections {
		c, err := r.connect(r.clientNode(), linksPerConnection, confirmLocked)
		if err != nil {
			return nil, err
		}
		for range linksPerConnection {
			send, err := target.attach(ctx, c, confirmLocked)
			if err != nil {
				return nil, err
			}
			links = append(links, send)
		}
	}
	sent := 0
	return func(body []byte) error {
		send := links[sent%len(links)]
		sent++
		return send(body)
	}, nil
}

func (r *rabbit) subscribe(subscription int, subscriber *reader) error {
	links, err := r.receivers(r.clientNode(), []*reader{subscriber}, func(int) amqp.Attach {
		return amqp.Attach{
			SndSettleMode: amqp.SenderUnsettled,
			Source:        &amqp.Source{Address: queueAddress(subscription)},
			Target:        &amqp.Target{},
		}
	})
	if err == nil {
		links[0].request(noLimit)
	}
	return err
}
