//go:build e2e && external

package broker

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Proton's example broker keeps its queues in memory and ignores outcomes, so this test has no faults.
func TestRulesWorkWithProtonsExampleBroker(t *testing.T) {
	t.Parallel()
	l, address := newLab(t, cluster.Start(t, cluster.Options{Nodes: 1, Config: policy})), testenv.FreeAddress(t)
	cluster.StartExternal(t, address, nil, "/usr/bin/python3", "/usr/share/proton/examples/python/broker.py", "-a", address)
	l.run(withBroker("b", "amqp://"+address),
		withRule("name: jobs, broker: b, mode: waypoint, address: jobs"),
		withRule("name: out, broker: b, mode: out, address: queue.from, broker-address: relay"),
		withRule("name: in, broker: b, mode: in, address: queue.to, broker-address: relay"))
	all := ids("m", 300)
	for from, to := range map[string]string{"jobs": "jobs", "queue.from": "queue.to"} {
		l.publish(l.sender(l.via, from), all...)
		l.equal("messages at "+to, l.consume(l.receiver(l.via, to, 500), len(all)), all)
	}
}

// rabbit is a RabbitMQ node with TLS and the virtual host "shop".
type rabbit struct {
	*cluster.External
	tlsAddress, ca string
}

const rabbitConfig = `
listeners.ssl.1 = %s
ssl_options.certfile = %s
ssl_options.keyfile = %s
ssl_options.cacertfile = %s
ssl_options.verify = verify_peer
ssl_options.fail_if_no_peer_cert = false
auth_mechanisms.1 = PLAIN
`

const rabbitDefinitions = `{
  "vhosts": [{"name": "shop"}],
  "users": [{"name": "posthouse", "password": %q, "tags": "impersonator"}],
  "permissions": [{"user": "posthouse", "vhost": "shop", "configure": ".*", "write": ".*", "read": ".*"}],
  "exchanges": [{"name": "events", "vhost": "shop", "type": "fanout", "durable": true, "auto_delete": false, "arguments": {}}],
  "queues": [
    {"name": "quorum", "vhost": "shop", "durable": true, "auto_delete": false, "arguments": {"x-queue-type": "quorum"}},
    {"name": "limited", "vhost": "shop", "durable": true, "auto_delete": false,
      "arguments": {"x-queue-type": "quorum", "x-delivery-limit": 5}},
    {"name": "small", "vhost": "shop", "durable": true, "auto_delete": false, "arguments": {"x-max-length": 5, "x-overflow": "reject-publish"}},
    {"name": "classic", "vhost": "shop", "durable": true, "auto_delete": false, "arguments": {}},
    {"name": "outcomes", "vhost": "shop", "durable": true, "auto_delete": false, "arguments": {}},
    {"name": "relay", "vhost": "shop", "durable": true, "auto_delete": false, "arguments": {}},
    {"name": "for-posthouse", "vhost": "shop", "durable": true, "auto_delete": false, "arguments": {}},
    {"name": "legacy", "vhost": "shop", "durable": true, "auto_delete": false, "arguments": {}}
  ],
  "bindings": [
    {"source": "events", "vhost": "shop", "destination": "for-posthouse", "destination_type": "queue",
      "routing_key": "", "arguments": {}},
    {"source": "events", "vhost": "shop", "destination": "legacy", "destination_type": "queue", "routing_key": "", "arguments": {}}
  ]
}`

func startRabbit(t *testing.T) *rabbit {
	dir, issued := newCA(t)
	r := &rabbit{tlsAddress: testenv.FreeAddress(t), ca: filepath.Join(dir, "ca.crt")}
	r.External = cluster.StartRabbitMQ(t, cluster.RabbitMQ{
		Config:      fmt.Sprintf(rabbitConfig, r.tlsAddress, issued.Cert, issued.Key, r.ca),
		Definitions: fmt.Sprintf(rabbitDefinitions, password),
	})
	return r
}

// session connects directly to RabbitMQ.
func (r *rabbit) session(l *lab) *goamqp.Session {
	options := &goamqp.ConnOptions{HostName: "vhost:shop", SASLType: goamqp.SASLTypePlain("posthouse", password)}
	conn := must(goamqp.Dial(l.ctx, "amqp://"+r.Address, options))(l.t)
	l.t.Cleanup(func() { conn.Close() })
	return must(conn.NewSession(l.ctx, nil))(l.t)
}

func TestG01BridgeToRabbitMQLosesNoMessage(t *testing.T) {
	testenv.SoakOnly(t)
	c, r := cluster.Start(t, cluster.Options{Config: policy}), startRabbit(t)
	c.WaitBalanced(timeout)
	setup := newLab(t, c)
	setup.run(withBroker("b", "amqps://"+r.tlsAddress, "hostname: 'vhost:shop'", setup.login("posthouse", password), "ca: {file: '"+r.ca+"'}"))

	t.Run("a full queue", func(t *testing.T) {
		l, all := newLab(t, c), ids("m", 20)
		l.publish(l.sender(l.via, "queue.small"), all...)
		l.run(withRule("name: small, broker: b, mode: out, address: queue.small, broker-address: /queues/small"))
		l.await("small", "out", withError("rejected"))

		l.run(withRule("name: drain, broker: b, mode: in, address: drained, broker-address: /queues/small"))
		var got []string
		for receiver := l.receiver(l.via, "drained", 100); len(slices.Compact(sorted(got))) < len(all); {
			if got = append(got, l.consume(receiver, 1)...); len(got) > 3*len(all) {
				t.Fatalf("the bridge keeps sending the same messages: %q", got)
			}
		}
	})

	t.Run("a missing queue", func(t *testing.T) {
		l := newLab(t, c)
		l.publish(l.sender(l.via, "queue.early"), "m")
		l.run(withRule("name: early, broker: b, mode: out, address: queue.early, broker-address: /queues/late"))
		l.await("early", "out", withError("no queue 'late'"))
		// An address in the format of RabbitMQ 3 still works, and /queue/NAME declares the queue.
		l.run(withRule("name: late, broker: b, mode: in, address: late, broker-address: /queue/late"))
		l.equal("consumed", l.consume(l.receiver(l.via, "late", 1), 1), []string{"m"})
	})

	t.Run("a consumer's outcomes", func(t *testing.T) {
		l := newLab(t, c)
		l.run(withRule("name: outcomes, broker: b, mode: waypoint, address: outcomes, broker-address: /queues/outcomes"))
		s, receiver := l.sender(l.via, "outcomes"), l.receiver(l.via, "outcomes", 10)
		m := message("m", 3<<20)
		m.Properties.UserID = []byte("alice")
		l.check(s.Send(l.ctx, m, nil))
		l.check(receiver.ModifyMessage(l.ctx, must(receiver.Receive(l.ctx, nil))(t), &goamqp.ModifyMessageOptions{DeliveryFailed: true}))
		l.check(receiver.ReleaseMessage(l.ctx, must(receiver.Receive(l.ctx, nil))(t)))
		l.check(receiver.RejectMessage(l.ctx, must(receiver.Receive(l.ctx, nil))(t), nil))
		l.publish(s, "next")
		l.equal("after the rejection", l.consume(receiver, 1), []string{"next"})
		if b := l.await("outcomes", "in", inState("active")); b.LastError != "" {
			t.Error(b.LastError)
		}
	})

	t.Run("a delivery limit", func(t *testing.T) {
		l, all := newLab(t, c), ids("m", 20)
		l.run(withRule("name: limited, broker: b, mode: waypoint, address: limited, broker-address: /queues/limited"))
		l.publish(l.sender(l.via, "limited"), all...)
		var got []string
		for range all {
			got = append(got, strings.TrimSpace(must(l.command("sub limited --count 1 --credit 1 --idle 20s --output json"))(t)))
			l.await("limited", "in", func(b admin.Bridge) bool { return b.State == "no-consumers" && b.Unsettled == 0 })
		}
		if got = slices.Compact(sorted(got)); len(got) != len(all) || got[0] == "" {
			t.Errorf("short-lived consumers got %d different messages, want %d", len(got), len(all))
		}
	})

	t.Run("a topic both ways", func(t *testing.T) {
		l := newLab(t, c)
		l.run("subscription create feed topic.events", "subscription create reader topic.events",
			withRule("name: to-rabbit, broker: b, mode: out, subscription: feed, broker-address: /exchanges/events/key"),
			withRule("name: from-rabbit, broker: b, mode: in, address: topic.events, broker-address: /queues/for-posthouse", "--yes"))
		l.publish(l.sender(l.via, "topic.events"), "ours")
		l.publish(must(r.session(l).NewSender(l.ctx, "/exchanges/events", nil))(t), "theirs")
		for rule, direction := range map[string]string{"to-rabbit": "out", "from-rabbit": "in"} {
			l.await(rule, direction, func(b admin.Bridge) bool { return b.Accepted == 1 && b.Looped == 1 })
		}
		legacy := must(r.session(l).NewReceiver(l.ctx, "/queues/legacy", nil))(t)
		l.equal("messages at RabbitMQ", sorted(l.consume(legacy, 2)), []string{"ours", "theirs"})
	})

	t.Run("faults under load", func(t *testing.T) {
		l := newLab(t, c)
		l.run(withRule("name: classic, broker: b, mode: waypoint, address: classic, broker-address: /queues/classic"),
			withRule("name: quorum, broker: b, mode: waypoint, address: quorum, broker-address: /queues/quorum"),
			withRule("name: out, broker: b, mode: out, address: queue.from, broker-address: /queues/relay"),
			withRule("name: in, broker: b, mode: in, address: queue.to, broker-address: /queues/relay"))
		victim := l.Named(l.await("out", "out", inState("active")).Node)
		l.via = l.Others(victim)[0]
		loads := []*load{
			l.startLoad(l.via, "classic", "classic"), l.startLoad(l.via, "quorum", "quorum"), l.startLoad(l.via, "queue.from", "queue.to"),
		}
		progress := func() {
			for _, x := range loads {
				x.progress(2000)
			}
		}
		for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGTERM, syscall.SIGKILL} {
			progress()
			r.Stop(signal)
			l.await("out", "out", inState("down"))
			r.Start()
		}
		progress()
		r.Signal(syscall.SIGSTOP)
		l.await("out", "out", inState("down"))
		r.Signal(syscall.SIGCONT)
		progress()
		victim.Kill()
		progress()
		victim.Start()
		time.Sleep(time.Duration(testenv.Rand(0).IntN(3000)) * time.Millisecond)
		r.Stop(syscall.SIGKILL)
		r.Start()
		progress()
		for _, x := range loads {
			x.finish()
		}
	})
}
