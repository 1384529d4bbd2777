package node

import (
	"fmt"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

func TestG11OtherVirtualHostsAreRefused(t *testing.T) {
	t.Parallel()
	standard, production := start(t), start(t, "--amqp.virtual-host", "production")
	for _, x := range []struct {
		node             *testNode
		hostname, serves string // serves is empty if the node refuses the client
	}{
		{standard, "vhost:/", "/"},
		{standard, "vhost:", "/"},
		{standard, "broker.example.com", "/"},
		{standard, "vhost:staging", ""},
		{production, "vhost:production", "production"},
		{production, "broker.example.com", "production"},
		{production, "vhost:staging", ""},
		{production, "vhost:/", ""},
	} {
		c := connect(t, x.node)
		conn, err := goamqp.Dial(c.ctx, "amqp://"+x.node.clientListener.Addr().String(), &goamqp.ConnOptions{HostName: x.hostname})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		if x.serves != "" {
			c.conn = conn
			newManager(c.newSession()).want("PUT /queues/jobs", map[string]any{"durable": true}, "20", "vhost:"+x.serves)
			continue
		}
		if _, err := conn.NewSession(c.ctx, nil); err == nil {
			t.Fatalf("%s is not refused", x.hostname)
		}
		<-conn.Done()
		if reason := fmt.Sprint(conn.Err()); !strings.Contains(reason, "amqp.virtual-host") {
			t.Errorf("the refusal of %s does not name the setting: %s", x.hostname, reason)
		}
		if conn.Properties()["version"] != "4.2.0" {
			t.Errorf("the refusal of %s lacks the version that RabbitMQ's clients check first: %v", x.hostname, conn.Properties())
		}
	}
}
