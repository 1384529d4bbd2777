package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// natsCluster is a NATS cluster with JetStream. The topic is a stream with three replicas in files, and a subscription
// is a durable pull consumer. The stream has the default retention, so it does not spend time on deleting messages.
type natsCluster struct {
	servers
	ports    [3]int
	window   int
	mode     string     // publisher uses PublishAsync unless this is modeBatch
	batch    *natsBatch // set by batchPublisher
	stream   jetstream.Stream
	follower int // the node that clients connect to
}

const natsConfig = `
server_name: %s
listen: %q
jetstream { store_dir: %q, %s }
cluster { name: compare, listen: %q, routes: ["nats://%s", "nats://%s"], %s }
%s
`

// accessConfig returns a node's settings for TLS and the login: those for other nodes, and those for clients.
func (n *natsCluster) accessConfig(node int) (routes, clients string) {
	c := n.credentials
	if c == nil {
		return "", ""
	}
	tls := fmt.Sprintf("tls { cert_file: %q, key_file: %q, ca_file: %q }", c.nodes[node].Cert, c.nodes[node].Key, c.caFile)
	login := fmt.Sprintf("authorization { user: %q, password: %q }", loginUser, c.password)
	return tls, tls + "\n" + login
}

// start starts the nodes. With fsync they sync each write before they confirm it, and otherwise every two minutes.
func (n *natsCluster) start(binary string, fsync bool) error {
	n.ports = freePorts()
	routes, sync := freePorts(), ""
	if fsync {
		sync = "sync_interval: always"
	}
	for i, name := range nodeNames {
		file := filepath.Join(n.dir, name+".conf")
		routeAccess, clientAccess := n.accessConfig(i)
		config := fmt.Sprintf(natsConfig, name, loopback(n.ports[i]), filepath.Join(n.dir, name), sync,
			loopback(routes[i]), loopback(routes[(i+1)%3]), loopback(routes[(i+2)%3]), routeAccess, clientAccess)
		if err := os.WriteFile(file, []byte(config), 0o600); err != nil {
			return err
		}
		if err := n.add(nil, binary, "-c", file); err != nil {
			return err
		}
	}
	return n.await(timeout, func() error {
		for node := range n.nodes {
			conn, err := n.dial(node)
			if err != nil {
				return err
			}
			conn.Close()
		}
		return nil
	})
}

// dial uses TLS and logs in if the cluster has credentials.
func (n *natsCluster) dial(node int) (*nats.Conn, error) {
	options := []nats.Option{nats.NoReconnect()}
	if c := n.credentials; c != nil {
		options = append(options, nats.Secure(c.client), nats.UserInfo(loginUser, c.password))
	}
	conn, err := nats.Connect(loopback(n.ports[node]), options...)
	if err == nil {
		n.closers = append(n.closers, conn.Close)
	}
	return conn, err
}

func (n *natsCluster) connect(options ...jetstream.JetStreamOpt) (jetstream.JetStream, error) {
	conn, err := n.dial(n.follower)
	if err != nil {
		return nil, err
	}
	return jetstream.New(conn, options...)
}

func (n *natsCluster) createTopic(subscriptions int) error {
	js, err := n.connect()
	if err != nil {
		return err
	}
	err = n.create(func(ctx context.Context) (err error) {
		n.stream, err = js.CreateStream(ctx, jetstream.StreamConfig{
			Name: "bench", Subjects: []string{topic}, Storage: jetstream.FileStorage, Replicas: 3,
			AllowBatchPublish: n.mode == modeBatch,
		})
		return err
	})
	if err == nil {
		err = n.await(timeout, func() error {
			leader, _, err := n.streamState()
			n.follower = (leader + 1) % 3
			return err
		})
	}
	for i := 0; i < subscriptions && err == nil; i++ {
		err = n.create(func(ctx context.Context) error {
			_, err := n.stream.CreateConsumer(ctx, jetstream.ConsumerConfig{
				Durable: subscriptionName(i), AckPolicy: jetstream.AckExplicitPolicy,
				MaxAckPending: prefetch, AckWait: time.Hour,
			})
			return err
		})
	}
	if err != nil {
		return err
	}
	return n.awaitRoute()
}

// create repeats an idempotent request until it succeeds. In a cluster that has just started, requests can fail or get no
// response, also after an earlier one has succeeded.
func (n *natsCluster) create(request func(context.Context) error) error {
	return n.await(timeout, func() error {
		ctx, cancel := context.WithTimeout(context.Background(), 300*time.Millisecond)
		defer cancel()
		return request(ctx)
	})
}

// awaitRoute waits until publishes at the clients' node reach the stream. It sends a message that the stream refuses.
func (n *natsCluster) awaitRoute() error {
	js, err := n.connect()
	if err != nil {
		return err
	}
	return n.await(timeout, func() error {
		_, err := js.Publish(context.Background(), topic, nil, jetstream.WithExpectStream("none"))
		if _, refused := errors.AsType[*jetstream.APIError](err); refused {
			return nil
		}
		return fmt.Errorf("the stream did not refuse a message for another stream: %v", err)
	})
}

// streamState returns the stream's leader and its number of messages. It fails unless both followers are current.
func (n *natsCluster) streamState() (leader, messages int, err error) {
	info, err := n.stream.Info(context.Background())
	if err != nil {
		return 0, 0, err
	}
	c := info.Cluster
	if c.Leader == "" || len(c.Replicas) != 2 || !c.Replicas[0].Current || !c.Replicas[1].Current {
		return 0, 0, errors.New("the stream does not have a leader and two current followers")
	}
	return slices.Index(nodeNames, c.Leader), int(info.State.Msgs), nil
}

func (n *natsCluster) verify(subscription, published, acknowledged int) error {
	leader, stored, err := n.streamState()
	if err != nil {
		return err
	}
	if leader == n.follower {
		return errors.New("the clients' node has become the stream's leader")
	}
	consumer, err := n.stream.Consumer(context.Background(), subscriptionName(subscription))
	if err != nil {
		return err
	}
	if floor := int(consumer.CachedInfo().AckFloor.Stream); stored != published || floor != acknowledged {
		return fmt.Errorf("%d messages were stored and %d acknowledged; want %d and %d",
			stored, floor, published, acknowledged)
	}
	return nil
}

func (n *natsCluster) publisher(_ context.Context, confirm func(error)) (sendFunc, error) {
	if n.mode == modeBatch {
		return n.batchPublisher(confirm)
	}
	js, err := n.connect(
		jetstream.WithPublishAsyncMaxPending(2*n.window), // never reached, because load enforces the window
		jetstream.WithPublishAsyncAckHandler(func(jetstream.JetStream, *nats.Msg, *jetstream.PubAck) { confirm(nil) }),
		jetstream.WithPublishAsyncErrHandler(func(_ jetstream.JetStream, _ *nats.Msg, err error) { confirm(err) }))
	return func(body []byte) error {
		_, err := js.PublishAsync(topic, body)
		return err
	}, err
}

func (n *natsCluster) subscribe(subscription int, r *reader) error {
	js, err := n.connect()
	if err != nil {
		return err
	}
	consumer, err := js.Consumer(context.Background(), "bench", subscriptionName(subscription))
	if err != nil {
		return err
	}
	consuming, err := consumer.Consume(func(m jetstream.Msg) {
		if err := m.Ack(); err != nil {
			r.fail(err)
		}
		r.receive(m.Data())
	}, jetstream.PullMaxMessages(prefetch))
	if err == nil {
		n.closers = append(n.closers, consuming.Stop)
	}
	return err
}

func (n *natsCluster) leader() (int, error) {
	leader, _, err := n.streamState()
	return leader, err
}

// The failover publisher's waits are short, so that they add little to the measured time.
const (
	natsAttemptTimeout = 100 * time.Millisecond
	natsRetryPause     = 10 * time.Millisecond
)

// failoverPublisher retries, because NATS drops or refuses a message while the stream has no working leader.
func (n *natsCluster) failoverPublisher(ctx context.Context) (publishFunc, error) {
	js, err := n.connect()
	if err != nil {
		return nil, err
	}
	sent := 0
	return func(body []byte) error {
		sent++
		id := jetstream.WithMsgID(fmt.Sprint(sent)) // an attempt that timed out may have been stored
		for start := time.Now(); ; time.Sleep(natsRetryPause) {
			attempt, cancel := context.WithTimeout(ctx, natsAttemptTimeout)
			_, err := js.Publish(attempt, topic, body, id, jetstream.WithRetryAttempts(0))
			cancel()
			if err == nil || time.Since(start) > timeout {
				return err
			}
		}
	}, nil
}

// subscribeDirect uses core NATS, which has no acknowledgements. An empty reply takes their place.
func (n *natsCluster) subscribeDirect(route directRoute, r *reader) error {
	conn, err := n.dial((n.follower + route.hops) % 3)
	if err != nil {
		return err
	}
	_, err = conn.Subscribe(topic, func(m *nats.Msg) {
		if m.Reply != "" {
			if err := m.Respond(nil); err != nil {
				r.fail(err)
			}
		}
		r.receive(m.Data)
	})
	return err
}

func (n *natsCluster) presettledPublisher(context.Context, func(error)) (sendFunc, error) {
	conn, err := n.dial(n.follower)
	return func(body []byte) error { return conn.Publish(topic, body) }, err
}

// unsettledPublisher sends requests that share one reply subject, which is the cheapest form for NATS.
func (n *natsCluster) unsettledPublisher(_ context.Context, confirm func(error)) (sendFunc, error) {
	const replies = "bench.replies"
	conn, err := n.dial(n.follower)
	if err != nil {
		return nil, err
	}
	_, err = conn.Subscribe(replies, func(m *nats.Msg) {
		if status := m.Header.Get("Status"); status != "" {
			confirm(fmt.Errorf("the server replied with status %s instead of the subscriber", status))
			return
		}
		confirm(nil)
	})
	return func(body []byte) error { return conn.PublishRequest(topic, replies, body) }, err
}
