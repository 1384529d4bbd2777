package node

import (
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG13ClientLoginsAndDeletionsAreAudited(t *testing.T) {
	t.Parallel()
	auditFile := filepath.Join(t.TempDir(), "audit") // both nodes append to it
	flags := []string{"--amqp.plain-without-tls=true", "--log.audit-file", auditFile}
	n := start(t, append(flags, "--listeners", "address=127.0.0.1:0,role=edge")...)
	managerWith(t, n, admin.CreateRoleRequest{Name: "app", Receive: []string{"#"}, Create: []string{"#"}})
	edge := start(t, append(flags, "--node", "edge", "--waypoint=false", "--connectors", "role=edge,address="+n.edgeListeners[0].Addr().String())...)
	wantRecords := func(count int, pattern string) {
		t.Helper()
		log, err := os.ReadFile(auditFile)
		if got := len(regexp.MustCompile(pattern).FindAll(log, -1)); got != count {
			t.Errorf("got %d records with %s, want %d: %v\n%s", got, pattern, count, err, log)
		}
	}
	for _, at := range []*testNode{n, edge} {
		c := connect(t, at)
		socket, err := net.Dial("tcp", at.clientListener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		c.conn, err = goamqp.NewConn(c.ctx, socket, &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain("app", "password")})
		if err != nil {
			t.Fatal(err)
		}
		defer c.conn.Close()
		client := fmt.Sprintf(`.*"user":"app".*"remote":"%s".*`, socket.LocalAddr())
		wantRecords(1, "logged in"+client+`"credential":"password `)

		for _, s := range []plainamqp.Subscription{
			{Address: "orders", Durable: "kept"},
			{Address: "orders", Durable: "exclusive", Remove: true},
			{Address: "orders", Durable: "shared", Remove: true, Shared: true},
		} {
			subscriber, err := plainamqp.Subscribe(c.ctx, c.conn, s)
			if err != nil {
				t.Fatal(err)
			}
			if err := subscriber.Unsubscribe(c.ctx); err != nil {
				t.Fatal(err)
			}
		}
		wantRecords(0, "kept")
		wantRecords(1, "client deleted"+client+"exclusive")
		wantRecords(1, "client deleted"+client+"shared")

		jms := &goamqp.ReceiverOptions{Name: "jms", SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever}
		for _, topic := range []string{"orders", "orders", "invoices"} {
			session := c.newSession()
			_, err := session.NewReceiver(c.ctx, topic, jms)
			if err := errors.Join(err, session.Close(c.ctx)); err != nil {
				t.Fatal(err)
			}
		}
		wantRecords(1, "client replaced"+client+"jms")
	}
	wantRecords(3, "logged in") // with that of managerWith, and without the anonymous clients
}

// The log passes only 100 ordinary lines of one kind for a user.
func TestG13EachDeletionOfABurstIsAudited(t *testing.T) {
	t.Parallel()
	auditFile := filepath.Join(t.TempDir(), "audit")
	c := connect(t, start(t, "--log.audit-file", auditFile))
	const count = 120
	results := make(chan error, count)
	for i := range count {
		go func() {
			s := plainamqp.Subscription{Address: "orders", Durable: fmt.Sprint("s", i), Remove: true}
			subscriber, err := plainamqp.Subscribe(c.ctx, c.conn, s)
			if err == nil {
				err = subscriber.Unsubscribe(c.ctx)
			}
			results <- err
		}()
	}
	for range count {
		if err := <-results; err != nil {
			t.Fatal(err)
		}
	}
	log, err := os.ReadFile(auditFile)
	if got := len(regexp.MustCompile("client deleted").FindAll(log, -1)); got != count {
		t.Errorf("got %d records, want %d: %v", got, count, err)
	}
}

func TestG13ClientCannotDropABacklogUnaudited(t *testing.T) {
	t.Parallel()
	auditFile := filepath.Join(t.TempDir(), "audit")
	c := connect(t, start(t, "--log.audit-file", auditFile))
	visit := func(s plainamqp.Subscription) {
		subscriber, err := plainamqp.Subscribe(c.ctx, c.conn, s)
		if err != nil {
			t.Fatal(err)
		}
		if err := subscriber.Unsubscribe(c.ctx); err != nil {
			t.Fatal(err)
		}
	}
	visit(plainamqp.Subscription{Address: "orders", Durable: "billing"})
	visit(plainamqp.Subscription{Address: "orders", Durable: "billing", Limits: map[string]any{plainamqp.PropExpiresAfter: "1s"}})
	visit(plainamqp.Subscription{Address: "orders", Durable: "ledger", Remove: true})
	for pattern, count := range map[string]int{"client deleted.*ledger": 1, "client lowered.*billing": 1, `expired.*"owner":"anonymous"`: 1} {
		waitFor(t, "the audit log has "+pattern, func() bool {
			log, _ := os.ReadFile(auditFile)
			return len(regexp.MustCompile(pattern).FindAll(log, -1)) == count
		})
	}
}
