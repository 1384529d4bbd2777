package clients_test

import (
	"fmt"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func TestG15OneUserLeavesRoomForAnother(t *testing.T) {
	for resource, selector := range map[string]string{"links": "a = 1", "connection memory": strings.Repeat("a + ", 200) + "a = 1"} {
		SimulateSubtest(t, resource, func(t *testing.T) {
			guard := GuardWithUsers(t, "eve", "bob")
			r := Start(t, func(c *router.Config) {
				c.Guard = guard
				c.PlainWithoutTLS = true
				c.MaxLinks = 200
				c.ConnectionMemory = 2 << 20
			})[0]
			attachUntilRefused := func(user, selector string) (links int, err error) {
				conn, err := DialAMQP(t, r.Config.Clients, &goamqp.ConnOptions{SASLType: goamqp.SASLTypePlain(user, Password)})
				if err != nil {
					return 0, err
				}
				t.Cleanup(func() { conn.Close() })
				s, err := conn.NewSession(Background(t), nil)
				options := &goamqp.ReceiverOptions{Filters: []goamqp.LinkFilter{goamqp.NewSelectorFilter(selector)}}
				for err == nil {
					if _, err = s.NewReceiver(Background(t), fmt.Sprint(user, links), options); err == nil {
						links++
					}
				}
				return links, err
			}
			if _, err := attachUntilRefused("eve", selector); !strings.Contains(err.Error(), resource+":") {
				t.Errorf("eve was refused with %v", err)
			}
			if links, err := attachUntilRefused("bob", "a = 1"); links < 10 {
				t.Errorf("bob got only %d links: %v", links, err)
			}

			if err := guard.Update(auth.NewState().Encode(), true); err != nil {
				t.Fatal(err)
			}
			Eventually(t, "the removed users hold nothing", func() bool {
				return len(r.Ledger().Accounts()) == 0 && r.Ledger().Total(account.ConnectionMemory)+r.Ledger().Total(account.Buffers) == 0
			})
		})
	}
}
