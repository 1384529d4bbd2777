//go:build e2e

package auth

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

func TestG15CapsApplyAtEachKindOfNode(t *testing.T) {
	atEachKindOfNode(t, func(t *testing.T, c *cluster.Cluster, n *cluster.Node) {
		const rate = 20
		user := addUser(t, c, "site-user", everything("site/#"))
		conn := connect(t, n, user)
		changePolicy(t, c, func(p *model.Policy) {
			caps := model.UserCaps{MaxConnections: 1, MaxLinks: 1, MaxPublishRate: rate}
			p.Users = append(p.Users, model.UserRule{Name: user, UserCaps: caps})
		})
		address := unique("site/topic")
		first := must(conn.receiver(address, nil))(t)
		for ctx := deadline(t); ; { // until the policy has reached the node
			second, err := conn.receiver(address, nil)
			if err != nil {
				wantErrorWith(t, err, "max-links is 1")
				break
			}
			must(0, second.Close(ctx))(t)
		}
		must(0, first.Close(deadline(t)))(t)
		another, err := dial(t, "amqps://"+n.AMQPS, user)
		if err == nil { // the refusal follows the open frame
			err = errorOf(another.sender(address, nil))
		}
		wantErrorWith(t, err, "max-connections is 1")

		// One second's worth may come in a burst. The rest takes another half second.
		start := time.Now()
		sender := must(conn.sender(address, nil))(t)
		for range rate * 3 / 2 {
			must(0, sender.Send(deadline(t), text("hello"), nil))(t)
		}
		if took := time.Since(start); took < time.Second/4 {
			t.Errorf("published %d messages in %v", rate*3/2, took)
		}
	})
}
