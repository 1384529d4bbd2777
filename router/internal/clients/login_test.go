package clients_test

import (
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/auth"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func TestG13OnlyANodeWithoutLoginsAcceptsAnyPassword(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		open := Start(t, Plain)[0]
		LoggedInSession(t, open, "guest")
		if user := open.Clients.Testing().FirstConn().User(); user != auth.Anonymous {
			t.Errorf("the client is %q, want anonymous", user)
		}

		withUsers := StartWithMemory(t, 8<<20, nil)
		guest := &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain("guest", "guest")}
		if conn, err := DialAMQP(t, withUsers.Config.Clients, guest); err == nil {
			conn.Close()
			t.Error("a node with users has let an unknown one in")
		}
	})
}
