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

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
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
	if err := errors.Join(roleErr, userErr); err != nil {
		t.Fatal(err)
	}
	return loggedIn(t, n, role.Name, "vhost:/")
}

func loggedIn(t *testing.T, n *testNode, user, hostname string) manager {
	t.Helper()
	c := connect(t, n)
	login := &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain(user, "password"), HostName: hostname}
	conn, err := goamqp.Dial(c.ctx, "amqp://"+n.clientListener.Addr().String(), login)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	c.conn = conn
	return newManager(c.newSession())
}

// want sends a request, and checks the start of the status and a part of the printed reply. It gives credit for the reply only afterwards.
func (m manager) want(request string, body any, status, part string) {
	m.t.Helper()
	method, path, _ := strings.Cut(request, " ")
	m.send(m.requests, &goamqp.Message{Value: body, Properties: &goamqp.MessageProperties{MessageID: request, Subject: &method, To: &path}})
	creditErr := m.replies.IssueCredit(1)
	reply, err := m.replies.Receive(m.ctx, nil)
	if err := errors.Join(creditErr, err); err != nil {
		m.t.Fatal(err)
	}
	if p := reply.Properties; !strings.HasPrefix(*p.Subject, status) || p.CorrelationID != request || !strings.Contains(fmt.Sprint(reply.Value), part) {
		m.t.Errorf("%s: got %s %v for %v, want %s with %q", request, *p.Subject, reply.Value, p.CorrelationID, status, part)
	}
}

func argument(name string, value any) map[string]any {
	return map[string]any{"durable": true, "exclusive": false, "arguments": map[string]any{name: value}}
}

var plainQueue = argument("x-queue-type", "classic")

func TestG11ManagementServesQueuesAndRefusesTheRest(t *testing.T) {
	t.Parallel()
	n := start(t, "--listeners", "address=127.0.0.1:0,role=edge", "--policies", "pattern=named,type=queue",
		"--policies", "pattern=capped,max-messages=10")
	m := newManager(connect(t, n))
	m.want("GET /queues/jobs", nil, "404", "no queue")
	m.want("PUT /queues/jobs", argument("x-max-length", 2), "201", "x-overflow:drop-head")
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
	m.want("DELETE /queues/jobs?if-empty=true", nil, "400", "not supported")
	m.want("DELETE /queues/jobs/messages", nil, "200", "message_count:2")
	m.send(m.sender("jobs"), message("job"))
	m.want("DELETE /queues/jobs", nil, "200", "message_count:1")
	m.want("DELETE /queues/jobs", nil, "200", "message_count:0")
	m.want("PUT /queues/urgent", argument("x-max-priority", 5), "201", "x-max-priority:9")
	m.want("PUT /queues/sized", argument("x-max-length-bytes", 1<<20), "201", "map[x-max-length-bytes:1048576 x-overflow:drop-head ")
	m.want("PUT /queues/counted", argument("x-max-length", 5), "201", "map[x-max-length:5 x-overflow:drop-head ")
	m.want("GET /queues/sized", nil, "200", "replicas:[]")

	m.want("PUT /queues/capped", argument("x-max-length", 1<<40), "400", "caps it")
	m.want("PUT /queues/q", argument("x-message-ttl", 0), "400", "at least 1")
	m.want("PUT /queues/q", argument("x-dead-letter-exchange", "e"), "400", "dead-letter-address")
	m.want("PUT /queues/q", argument("x-queue-type", "stream"), "400", "retain-age")
	m.want("PUT /queues/q", argument("x-unknown", 1), "400", "x-unknown")
	m.want("PUT /queues/q", map[string]any{"auto_delete": true}, "400", "x-expires")
	ordered := map[string]any{"x-max-priority": 5, "x-single-active-consumer": true}
	m.want("PUT /queues/q", map[string]any{"arguments": ordered}, "400", "order of publishing")
	m.want("GET /queues/q", nil, "404", "no queue")
	m.want("PUT /queues/named", argument("x-message-ttl", 1), "409", "max-age none")
	m.want("PUT /queues/a.%23", plainQueue, "400", "pattern")
	m.receiver("news")
	m.want("PUT /queues/news", plainQueue, "400", "topic with subscribers")
	wantNoQueue := func(at *testNode, reason string) {
		t.Helper()
		_, err := at.client().CreateQueue(m.ctx, admin.CreateQueueRequest{Address: "news"})
		if err == nil || !strings.Contains(err.Error(), reason) {
			t.Errorf("creating a queue at a topic: got %v, want an error with %q", err, reason)
		}
	}
	wantNoQueue(n, "topic with subscribers")
	m.want("PUT /auth/tokens", nil, "400", "connect again")

	if err := m.requests.Send(m.ctx, message(strings.Repeat("x", 9<<10)), nil); err == nil {
		t.Error("a request of 9 KiB was accepted")
	}
	err := m.newSession().sender("/management").Send(m.ctx, message("x"), nil)
	wantCondition(t, "a request without a link for the reply", err, goamqp.ErrCondPreconditionFailed)

	edge := start(t, "--node", "edge", "--waypoint=false", "--connectors", "role=edge,address="+n.edgeListeners[0].Addr().String())
	newManager(connect(t, edge)).want("PUT /queues/q", plainQueue, "400", "connect to a member")
	wantNoQueue(edge, "member")
}

func TestG13ManagementChecksPermissionsAndIsAudited(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	auditFile := filepath.Join(t.TempDir(), "audit")
	cfg := testConfig(t, "--policies", "pattern=app.declared.#,type=queue")
	cfg.AMQP.PlainWithoutTLS = true
	cfg.Log.AuditFile = auditFile
	n := startConfig(t, cfg)
	waitFor(t, "readiness", func() bool { return n.call(http.MethodGet, admin.PathReady, "", nil) == http.StatusOK })
	own := []string{"app.#"}
	app := managerWith(t, n, admin.CreateRoleRequest{Name: "app", Receive: own, CreateQueue: own})
	producer := managerWith(t, n, admin.CreateRoleRequest{Name: "producer", Send: own, CreateQueue: own})
	worker := managerWith(t, n, admin.CreateRoleRequest{Name: "worker", Receive: own})

	worker.want("PUT /queues/app.jobs", plainQueue, "403", "create-queue")
	// The JavaScript client names no virtual host, and would take 403 for success.
	loggedIn(t, n, "worker", "").want("PUT /queues/app.jobs", plainQueue, "400", "create-queue")
	app.want("PUT /queues/other", plainQueue, "403", "create-queue")
	app.want("PUT /queues/app.jobs", plainQueue, "201", "name:app.jobs")
	producer.send(producer.sender("app.jobs"), message("job"))
	worker.want("PUT /queues/app.jobs", plainQueue, "200", "message_count:1")
	producer.want("PUT /queues/app.jobs", plainQueue, "200", "message_count:0")
	producer.want("GET /queues/app.jobs", nil, "403", "receive")
	producer.want("DELETE /queues/app.jobs/messages", nil, "403", "receive")
	producer.want("DELETE /queues/app.jobs", nil, "403", "receive")
	worker.want("DELETE /queues/app.jobs", nil, "403", "create-queue")
	jobs := admin.SubscriptionRef{Name: "app.jobs", Owner: admin.QueueOwner}
	if _, err := n.client().Pause(app.ctx, admin.PauseRequest{SubscriptionRef: jobs, For: "1h"}); err != nil {
		t.Fatal(err)
	}
	app.want("DELETE /queues/app.jobs/messages", nil, "403", "paused")
	app.want("DELETE /queues/app.jobs", nil, "403", "paused")
	if _, err := n.client().Resume(app.ctx, jobs); err != nil {
		t.Fatal(err)
	}
	worker.want("DELETE /queues/app.jobs/messages", nil, "200", "message_count:1")
	app.want("DELETE /queues/app.jobs", nil, "200", "message_count:0")

	worker.want("PUT /queues/app.declared.plain", plainQueue, "201", "name:app.declared.plain")
	short := argument("x-max-length", 7)
	worker.want("PUT /queues/app.declared.short", short, "403", "create-queue")
	producer.want("PUT /queues/app.declared.short", short, "201", "x-max-length:7")
	worker.want("PUT /queues/app.declared.short", short, "200", "x-max-length:7")
	app.want("DELETE /queues/app.declared.short", nil, "403", "another user")
	newManager(connect(t, n)).want("DELETE /queues/app.declared.short", nil, "200", "message_count:0")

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
	app.want("PUT /queues/app.fixed", argument("x-max-length", 5), "200", "x-overflow:reject-publish")
	app.want("DELETE /queues/app.fixed", nil, "403", "role operator")

	audit, err := os.ReadFile(auditFile)
	for _, want := range []string{
		`"action":"purge","queue":"app.jobs","messages":1`, `"action":"delete","queue":"app.jobs","messages":0`, `PUT /queues/other","reason"`,
	} {
		if !strings.Contains(string(audit), want) {
			t.Errorf("the audit log lacks %s: %v\n%s", want, err, audit)
		}
	}
}

func TestManagementPurgeSparesMessagesInFlightAndDeadLettersNothing(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=jobs,type=queue,dead-letter-address=dead", "--policies", "pattern=dead,type=queue")
	m := newManager(connect(t, n))
	jobs := m.sender("jobs")
	for _, body := range []string{"held", "waiting", "waiting"} {
		m.send(jobs, message(body))
	}
	sibling, err := m.NewReceiver(m.ctx, "jobs", &goamqp.ReceiverOptions{Credit: -1})
	if err != nil {
		t.Fatal(err)
	}
	creditErr := sibling.IssueCredit(1)
	held, err := sibling.Receive(m.ctx, nil)
	if err := errors.Join(creditErr, err); err != nil {
		t.Fatal(err)
	}
	m.want("DELETE /queues/jobs/messages", nil, "200", "message_count:2")

	// The held message is still in the queue, so rejecting it makes it the first dead letter.
	if err := sibling.RejectMessage(m.ctx, held, nil); err != nil {
		t.Fatal(err)
	}
	m.expect(m.receiver("dead"), "held")

	m.want("DELETE /queues/jobs", nil, "200", "message_count")
	_, err = sibling.Receive(m.ctx, nil)
	wantCondition(t, "a consumer of the deleted queue", err, goamqp.ErrCondResourceDeleted)
	if strings.Contains(fmt.Sprint(err), "operator") {
		t.Errorf("a client's deletion is attributed to an operator: %v", err)
	}
}

func TestManagementClosesTheConnectionWithoutAQuorum(t *testing.T) {
	testenv.SoakOnly(t) // it waits for 30 s
	t.Parallel()
	m := newManager(connect(t, startUnready(t, "--waypoint=false", "--listeners", "address=127.0.0.1:0")))
	m.send(m.requests, &goamqp.Message{Properties: &goamqp.MessageProperties{Subject: new("PUT"), To: new("/queues/q")}, Value: plainQueue})
	_, err := m.replies.Receive(m.ctx, nil)
	wantCondition(t, "a request without a quorum", err, goamqp.ErrCondConnectionForced)
}
