package node

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// manager is a client of /management.
type manager struct {
	amqpClient
	requests *goamqp.Sender
	replies  *goamqp.Receiver
}

func newManager(c amqpClient) manager {
	c.t.Helper()
	requests, err := c.NewSender(c.ctx, "/management", &goamqp.SenderOptions{Name: "pair"})
	replies, err2 := c.NewReceiver(c.ctx, "/management", &goamqp.ReceiverOptions{Name: "pair", Credit: -1})
	if err := errors.Join(err, err2); err != nil {
		c.t.Fatal(err)
	}
	return manager{c, requests, replies}
}

// managerWith adds a user with the role, and logs in.
func managerWith(t *testing.T, n *testNode, role admin.CreateRoleRequest) manager {
	t.Helper()
	c := connect(t, n)
	_, roleErr := n.client().CreateRole(c.ctx, role)
	_, userErr := n.client().CreateUser(c.ctx, admin.CreateUserRequest{Name: role.Name, Password: "password", Roles: []string{role.Name}})
	login := &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain(role.Name, "password")}
	conn, err := goamqp.Dial(c.ctx, "amqp://"+n.clientListener.Addr().String(), login)
	if err := errors.Join(roleErr, userErr, err); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	c.conn = conn
	return newManager(c.newSession())
}

// want sends a request, and checks the status and a part of the printed reply. It gives credit for the reply only afterwards.
func (m manager) want(request string, body any, status, part string) {
	m.t.Helper()
	method, path, _ := strings.Cut(request, " ")
	m.send(m.requests, &goamqp.Message{Value: body, Properties: &goamqp.MessageProperties{MessageID: request, Subject: &method, To: &path}})
	creditErr := m.replies.IssueCredit(1)
	reply, err := m.replies.Receive(m.ctx, nil)
	if err := errors.Join(creditErr, err); err != nil {
		m.t.Fatal(err)
	}
	if p := reply.Properties; *p.Subject != status || p.CorrelationID != request || !strings.Contains(fmt.Sprint(reply.Value), part) {
		m.t.Errorf("%s: got %s %v for %v, want %s with %q", request, *p.Subject, reply.Value, p.CorrelationID, status, part)
	}
}

func argument(name string, value any) map[string]any {
	return map[string]any{"durable": true, "exclusive": false, "arguments": map[string]any{name: value}}
}

var plainQueue = argument("x-queue-type", "classic")

func TestG11ManagementServesQueuesAndRefusesTheRest(t *testing.T) {
	t.Parallel()
	n := start(t, "--listeners", "address=127.0.0.1:0,role=edge", "--policies", "pattern=named,type=queue")
	m := newManager(connect(t, n))
	m.want("GET /queues/jobs", nil, "404", "no queue")
	m.want("PUT /queues/jobs", argument("x-max-length", 2), "200", "x-overflow:drop-head")
	for range 3 {
		m.send(m.sender("jobs"), message("job"))
	}
	m.want("PUT /queues/jobs", argument("x-max-length", 1), "409", "max-messages 2, not 1")
	m.want("PUT /queues/jobs", plainQueue, "200", "x-max-length:2")
	if status := n.call(http.MethodPatch, subscriptionURL("jobs"), `{"limits": {"maxMessages": 9}}`, nil); status != http.StatusOK {
		t.Fatalf("the operator's change has the status %d", status)
	}
	m.want("PUT /queues/jobs", argument("x-max-length", uint8(2)), "200", "x-max-length:9")
	m.want("DELETE /queues/%2Fjobs/messages", nil, "404", "no queue")
	m.want("DELETE /queues/jobs?if-empty=true", nil, "501", "not supported")
	m.want("DELETE /queues/jobs/messages", nil, "200", "message_count:2")
	m.send(m.sender("jobs"), message("job"))
	m.want("DELETE /queues/jobs", nil, "200", "message_count:1")
	m.want("DELETE /queues/jobs", nil, "200", "message_count:0")
	m.want("PUT /queues/urgent", argument("x-max-priority", 5), "200", "x-max-priority:9")

	m.want("PUT /queues/q", argument("x-max-length", 1<<40), "400", "caps it")
	m.want("PUT /queues/q", argument("x-message-ttl", 0), "400", "at least 1")
	m.want("PUT /queues/q", argument("x-dead-letter-exchange", "e"), "400", "dead-letter-address")
	m.want("PUT /queues/q", argument("x-queue-type", "stream"), "400", "retain-age")
	m.want("PUT /queues/q", argument("x-unknown", 1), "400", "x-unknown")
	m.want("PUT /queues/q", map[string]any{"exclusive": true}, "400", "dynamic source")
	m.want("GET /queues/q", nil, "404", "no queue")
	m.want("PUT /queues/named", argument("x-message-ttl", 1), "409", "max-age none")
	m.want("PUT /queues/a.%23", plainQueue, "400", "pattern")
	m.receiver("news")
	m.want("PUT /queues/news", plainQueue, "400", "topic with subscribers")
	m.want("PUT /exchanges/e", nil, "501", "/topic/KEY")
	m.want("POST /bindings", nil, "501", "subscription create")

	if err := m.requests.Send(m.ctx, message(strings.Repeat("x", 9<<10)), nil); err == nil {
		t.Error("a request of 9 KiB was accepted")
	}
	err := m.newSession().sender("/management").Send(m.ctx, message("x"), nil)
	wantCondition(t, "a request without a link for the reply", err, goamqp.ErrCondPreconditionFailed)

	edge := start(t, "--node", "edge", "--waypoint=false", "--connectors", "role=edge,address="+n.edgeListeners[0].Addr().String())
	newManager(connect(t, edge)).want("PUT /queues/q", plainQueue, "501", "connect to a member")
}

func TestG13ManagementChecksPermissionsAndIsAudited(t *testing.T) {
	t.Parallel()
	auditFile := filepath.Join(t.TempDir(), "audit")
	cfg := testConfig(t)
	cfg.AMQP.PlainWithoutTLS = true
	cfg.Log.AuditFile = auditFile
	n := startConfig(t, cfg)
	waitFor(t, "readiness", func() bool { return n.call(http.MethodGet, admin.PathReady, "", nil) == http.StatusOK })
	own := []string{"app.#"}
	app := managerWith(t, n, admin.CreateRoleRequest{Name: "app", Receive: own, CreateQueue: own})
	producer := managerWith(t, n, admin.CreateRoleRequest{Name: "producer", Send: own, CreateQueue: own})
	worker := managerWith(t, n, admin.CreateRoleRequest{Name: "worker", Receive: own})

	worker.want("PUT /queues/app.jobs", plainQueue, "403", "create-queue")
	app.want("PUT /queues/other", plainQueue, "403", "create-queue")
	app.want("PUT /queues/app.jobs", plainQueue, "200", "name:app.jobs")
	producer.send(producer.sender("app.jobs"), message("job"))
	worker.want("PUT /queues/app.jobs", plainQueue, "200", "message_count:1")
	producer.want("PUT /queues/app.jobs", plainQueue, "200", "message_count:0")
	producer.want("GET /queues/app.jobs", nil, "403", "receive")
	producer.want("DELETE /queues/app.jobs/messages", nil, "403", "receive")
	producer.want("DELETE /queues/app.jobs", nil, "403", "receive")
	worker.want("DELETE /queues/app.jobs", nil, "403", "create-queue")
	worker.want("DELETE /queues/app.jobs/messages", nil, "200", "message_count:1")
	app.want("DELETE /queues/app.jobs", nil, "200", "message_count:0")

	create := admin.CreateQueueRequest{Address: "app.fixed", Limits: model.Limits{MaxMessages: 5}}
	for range 2 {
		if s, err := n.client().CreateQueue(app.ctx, create); err != nil || !s.Queue || s.Limits.MaxMessages != 5 {
			t.Fatalf("got %+v, %v; want a queue of 5 messages", s, err)
		}
	}
	create.Limits.MaxMessages = 1
	if _, err := n.client().CreateQueue(app.ctx, create); !errors.Is(err, admin.ErrConflict) {
		t.Errorf("creating the queue again with a lower limit: got %v, want a conflict", err)
	}
	app.want("DELETE /queues/app.fixed", nil, "403", "role operator")

	audit, err := os.ReadFile(auditFile)
	for _, want := range []string{`app.jobs/messages","messages":1`, `app.jobs","messages":0`, `PUT /queues/other","reason"`} {
		if !strings.Contains(string(audit), want) {
			t.Errorf("the audit log lacks %s: %v\n%s", want, err, audit)
		}
	}
}
