package router

import (
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/internal/naming"
)

func TestG13OnlyANodeWithoutLoginsAcceptsAnyPassword(t *testing.T) {
	simulate(t, func(t *testing.T) {
		open := start(t, plain)[0]
		loggedInSession(t, open, "guest")
		if user := naming.UserOf(open.connections.from(0)[0].conn); user != auth.Anonymous {
			t.Errorf("the client is %q, want anonymous", user)
		}

		withUsers := startWithMemory(t, 8<<20, nil)
		guest := &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain("guest", "guest")}
		if conn, err := dialAMQP(t, withUsers.cfg.Clients, guest); err == nil {
			conn.Close()
			t.Error("a node with users has let an unknown one in")
		}
	})
}
