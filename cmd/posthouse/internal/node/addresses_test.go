package node

import (
	"fmt"
	"net/http"
	"net/url"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG01AddressesOfOtherBrokersAreMappedOrRefused(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	atInteriorAndEdge(t, map[string]func(*testing.T, *testNode, amqpClient, string){
		"queues": func(t *testing.T, _ *testNode, c amqpClient, p string) {
			for i, format := range []string{"/queues/%[2]s", "/queue/%[2]s", "/amq/queue/%[2]s", "queue://%[1]s", "%[1]s::%[1]s"} {
				spell := func(name string) string { return fmt.Sprintf(format, name, url.PathEscape(name)) }
				sent, relayed := fmt.Sprint(p, "sent ", i), fmt.Sprint(p, "relayed ", i)
				c.send(c.sender(spell(sent)), message("sent"))
				c.expect(c.receiver(sent), "sent")
				c.send(c.sender(""), jmsMessage(spell(relayed), jmsTopic, "relayed")) // the address overrides the annotation
				r := c.receiver(spell(relayed), "topic")
				if to := *c.expect(r, "relayed").Properties.To; to != spell(relayed) {
					t.Errorf("the message's to was changed to %q", to)
				}
			}
		},
		"commas": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			name := p + "Smith, John"
			_, err := c.NewSender(c.ctx, name, nil)
			wantCondition(t, "a sender before the queue exists", err, goamqp.ErrCondNotAllowed)
			_, err = c.NewReceiver(c.ctx, name, nil)
			wantCondition(t, "a receiver before the queue exists", err, goamqp.ErrCondNotAllowed)
			err = c.sender("").Send(c.ctx, jmsMessage(name, jmsTopic, "x"), nil)
			wantCondition(t, "a message before the queue exists", err, goamqp.ErrCondNotAllowed)

			c.send(c.sender(name, "queue"), message("capability"))
			c.send(c.sender("/queues/"+url.PathEscape(name)), message("path"))
			c.send(c.sender(name), message("plain"))
			c.send(c.sender(""), jmsMessage(name, jmsQueue, "relayed"))
			var s admin.Subscription
			if interior.call(http.MethodGet, subscriptionURL(name), "", &s); s.Name != name || s.Messages != 4 {
				t.Errorf("got %+v, want the queue %q with 4 messages", s, name)
			}
			r := c.receiver(name)
			for _, body := range []string{"capability", "path", "plain", "relayed"} {
				c.expect(r, body)
			}
		},
		"topics": func(t *testing.T, _ *testNode, c amqpClient, p string) {
			receivers := []*goamqp.Receiver{c.receiver("/topic/" + p + "a.*"), c.receiver("topic://"+p+"a.b", "queue")}
			c.send(c.sender("/topic/"+p+"a.b"), message("1"))
			for _, r := range receivers {
				c.expect(r, "1")
			}
			c.sender("queue://" + p + "work")
			_, err := c.NewSender(c.ctx, "topic://"+p+"work", nil)
			wantCondition(t, "a topic at a queue", err, goamqp.ErrCondNotAllowed)
		},
		"shared subscription": func(t *testing.T, interior *testNode, c amqpClient, p string) {
			qualified := p + "orders::" + p + "billing"
			jms := &goamqp.ReceiverOptions{SourceCapabilities: []string{"queue"}, SourceExpiryPolicy: goamqp.ExpiryPolicyLinkDetach}
			first, err := c.NewReceiver(c.ctx, qualified, jms)
			if err == nil {
				err = first.Close(c.ctx)
			}
			if err != nil {
				t.Fatal(err)
			}
			c.send(c.sender(p+"orders"), message("while away"))
			var s admin.Subscription
			if interior.call(http.MethodGet, subscriptionURL(p+"billing"), "", &s); !s.Shared || s.Address != p+"orders" {
				t.Errorf("got %+v, want a shared subscription on %sorders", s, p)
			}
			c.expect(c.receiver(qualified), "while away")

			_, err = c.NewSender(c.ctx, qualified, nil)
			wantCondition(t, "a sender", err, goamqp.ErrCondNotAllowed)
			err = c.sender("").Send(c.ctx, jmsMessage(qualified, jmsQueue, "x"), nil)
			wantCondition(t, "a relayed message", err, goamqp.ErrCondNotAllowed)
			jms.SourceDistributionMode = goamqp.SourceDistributionModeCopy
			_, err = c.NewReceiver(c.ctx, qualified, jms)
			wantCondition(t, "a browser", err, goamqp.ErrCondNotImplemented)
		},
		"refusals": func(t *testing.T, _ *testNode, c amqpClient, _ string) {
			for _, address := range []string{"/exchange/e/key", "$management", "$cbs", "/queues/%24reserved"} {
				_, err := c.NewSender(c.ctx, address, nil)
				wantCondition(t, "sender to "+address, err, goamqp.ErrCondNotFound)
				_, err = c.NewReceiver(c.ctx, address, nil)
				wantCondition(t, "receiver from "+address, err, goamqp.ErrCondNotFound)
				err = c.sender("").Send(c.ctx, jmsMessage(address, jmsTopic, "x"), nil)
				wantCondition(t, "message to "+address, err, goamqp.ErrCondNotFound)
			}
		},
	})
}
