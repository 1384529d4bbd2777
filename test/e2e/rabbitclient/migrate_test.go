//go:build external

package rabbitclient

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	rmq "github.com/rabbitmq/rabbitmq-amqp-go-client/pkg/rabbitmqamqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// migrationDefinitions has the user that the guide creates, and one for the applications.
const migrationDefinitions = `{
  "vhosts": [{"name": "/"}],
  "users": [{"name": "guest", "password": "guest", "tags": ""}, {"name": "posthouse", "password": "secret", "tags": "impersonator"}],
  "permissions": [
    {"user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"},
    {"user": "posthouse", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}
  ]
}`

// The test applies the manifests and runs the commands of guides/migrate.md, while applications publish and consume.
// They use AMQP 0-9-1 at RabbitMQ, and RabbitMQ's AMQP 1.0 client once they have moved.
func TestG01MigrationGuideLosesNoMessage(t *testing.T) {
	testenv.SoakOnly(t)
	t.Setenv("RABBIT_PASSWORD", "secret")
	text, err := os.ReadFile(filepath.Join(testenv.Root(), "deploy/docs/guides/migrate.md"))
	must(t, err)
	c := cluster.Start(t, cluster.Options{})
	rabbit := cluster.StartRabbitMQ(t, cluster.RabbitMQ{Definitions: migrationDefinitions})
	guide := strings.Replace(string(text), `"amqps://rabbit-1", "amqps://rabbit-2"`, `"amqp://`+rabbit.Address+`"`, 1)
	c.WaitBalanced(timeout)
	begin := func(t *testing.T) *migration {
		m := &migration{t: t, guide: guide, node: c.Nodes[0], rabbit: rabbit.Address}
		m.apply("rabbit.yaml")
		return m
	}
	t.Run("a work queue", func(t *testing.T) { migrateWorkQueue(begin(t)) })
	t.Run("an exchange", func(t *testing.T) { migrateExchange(begin(t), false) })
	t.Run("an exchange whose old consumer stops early", func(t *testing.T) { migrateExchange(begin(t), true) })
}

func migrateWorkQueue(m *migration) {
	jobs := route{queue: "jobs", maxLength: 500000}
	oldWorker := m.startOldConsumer(jobs)
	oldPublisher := m.startOldPublisher(jobs)
	m.check("before the move")

	m.apply("jobs-out.yaml")
	m.check("step 1")

	m.startMovedPublisher(jobs)
	m.check("step 2, with a moved publisher")
	m.startMovedConsumer(jobs)
	m.check("step 2, with a moved worker")

	m.apply("jobs-in.yaml")
	oldWorker.stop()
	m.check("step 3")
	m.checkThatWorkersShare(jobs)

	oldPublisher.stop()
	m.check("step 4, without the old publisher")
	m.run("posthouse delete broker-rule jobs")
	m.check("step 4")
	m.stopPublishers()
}

// checkThatWorkersShare lets a second worker hold a job that has an app_id. The first worker must still get the later ones.
func (m *migration) checkThatWorkersShare(jobs route) {
	a := connect(m.t, m.node)
	worker, err := a.NewConsumer(a.ctx, jobs.queue, &rmq.ConsumerOptions{InitialCredits: 1})
	a.must(err)
	for hasAppID := false; !hasAppID; {
		d, err := worker.Receive(a.ctx)
		a.must(err)
		m.ledger.recordConsumed(string(d.Message().GetData()))
		properties := d.Message().Properties
		if hasAppID = properties != nil && properties.GroupID != nil; hasAppID {
			m.check("while a worker holds a job with an app_id")
		}
		a.must(d.Accept(a.ctx))
	}
	a.must(worker.Close(a.ctx))
}

func migrateExchange(m *migration, stopsEarly bool) {
	billing := route{exchange: "events", keys: []string{"order.created", "order.paid"}, queue: "billing", binding: "order.*"}
	oldConsumer := m.startOldConsumer(billing)
	oldPublisher := m.startOldPublisher(billing)
	m.check("before the move")

	m.apply("events-policy.yaml")
	m.apply("billing-out.yaml")
	m.check("steps 1 and 2")
	if overflow := m.subscription("billing-to-rabbit").Limits.Overflow; overflow != model.OverflowReject {
		m.t.Errorf("the subscription has the overflow mode %v, so it would drop messages while RabbitMQ is down", overflow)
	}

	m.startMovedPublisher(billing)
	m.check("step 3")

	movedConsumer := m.startMovedConsumer(billing)
	moved := time.Now()
	m.await("step 5: the subscription still has messages from before step 4", func() bool {
		elapsed := time.Since(moved)
		s := m.subscription("billing-to-rabbit")
		age, _ := time.ParseDuration(s.OldestAge)
		return s.Messages == 0 || age+time.Second < elapsed // the age is rounded
	})
	m.run("posthouse delete broker-rule billing")
	m.run("posthouse subscription rm billing-to-rabbit --now")
	m.check("step 5")

	if stopsEarly {
		oldConsumer.stop()
		m.apply("billing-in.yaml")
		m.awaitTraffic() // a backlog grows at RabbitMQ
		connect(m.t, m.node).bind("amq.direct", "billing", "billing")
		m.check("without the old consumer")
	}
	oldPublisher.stop()
	m.check("step 6, without the old publisher")
	if stopsEarly {
		m.run("posthouse delete broker-rule billing-in")
	}
	oldConsumer.stop()
	m.check("step 6")

	// The next subtest uses the same names.
	m.stopPublishers()
	movedConsumer.stop()
	a := connect(m.t, m.node)
	a.must(a.Management().DeleteQueue(a.ctx, billing.queue))
}

// migration is one run through a procedure of the guide.
type migration struct {
	t          *testing.T
	guide      string
	node       *cluster.Node
	rabbit     string // RabbitMQ's address
	ledger     ledger
	publishers []*program
}

// apply applies the guide's manifest that starts with the given file name in a comment.
func (m *migration) apply(name string) {
	m.t.Helper()
	block := regexp.MustCompile("(?s)```yaml\n( *)(# " + regexp.QuoteMeta(name) + "\n.*?)```").FindStringSubmatch(m.guide)
	if block == nil {
		m.t.Fatalf("the guide has no manifest %s", name)
	}
	indent, manifest := block[1], block[2]
	out, err := m.node.Apply(strings.ReplaceAll(manifest, "\n"+indent, "\n"), "--yes")
	m.t.Logf("posthouse apply -f %s\n%s", name, out)
	must(m.t, err)
}

// run runs a command that the guide must contain.
func (m *migration) run(command string) {
	m.t.Helper()
	if !strings.Contains(m.guide, "`"+command+"`") {
		m.t.Fatalf("the guide has no command %q", command)
	}
	_, err := m.node.Configure("", strings.Fields(command + " --yes")[1:]...)
	must(m.t, err)
}

func (m *migration) subscription(name string) admin.Subscription {
	m.t.Helper()
	s, err := m.node.API().Subscription(m.t.Context(), admin.SubscriptionRef{Name: name})
	must(m.t, err)
	return s
}

func (m *migration) await(problem string, condition func() bool) {
	m.t.Helper()
	cluster.Eventually(m.t, timeout, condition, func() string {
		rules, _ := m.node.Command("broker", "ls")
		return fmt.Sprintf("%s\n%s\n%s", problem, &m.ledger, rules)
	})
}

// awaitTraffic waits until each running publisher has had 100 more messages accepted.
func (m *migration) awaitTraffic() {
	m.t.Helper()
	for _, p := range m.publishers {
		goal := p.rounds.Load() + 100
		m.await("a publisher is stuck", func() bool { return p.ctx.Err() != nil || p.rounds.Load() >= goal })
	}
}

// check lets traffic flow, and then waits until every message that was accepted so far has been consumed.
func (m *migration) check(step string) {
	m.t.Helper()
	m.awaitTraffic()
	accepted := m.ledger.acceptedCount()
	m.await(step+": accepted messages are missing", func() bool { return m.ledger.hasConsumedFirst(accepted) })
	m.t.Logf("%s: %s", step, &m.ledger)
}

func (m *migration) stopPublishers() {
	for _, p := range m.publishers {
		p.stop()
	}
	m.check("at the end")
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
