package node

import (
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG11RefusalsOfPresettledMessagesOutlastTheirPublisher(t *testing.T) {
	t.Parallel()
	atInteriorAndEdge(t, map[string]func(*testing.T, *testNode, amqpClient, string){
		"larger than max-bytes": func(t *testing.T, n *testNode, c amqpClient, prefix string) {
			queue := prefix + "jobs"
			if _, err := n.client().CreateQueue(c.ctx, admin.CreateQueueRequest{Address: queue, Limits: model.Limits{MaxBytes: 4096}}); err != nil {
				t.Fatal(err)
			}
			s := c.sender(queue)
			if err := s.Send(c.ctx, message(strings.Repeat("x", 8192)), &goamqp.SendOptions{Settled: true}); err != nil {
				t.Fatal(err)
			}
			if err := s.Close(c.ctx); err != nil {
				t.Fatal(err)
			}

			var d admin.Diagnosis
			waitFor(t, "the diagnosis reports the refusal", func() bool {
				d, _ = n.client().Diagnose(c.ctx, admin.SubscriptionRef{Name: queue})
				return strings.Contains(d.Text, "refused 1 message")
			})
			if !strings.Contains(d.Text, "max-bytes") || strings.Contains(d.Text, "nothing has been stored") {
				t.Errorf("got %q, want max-bytes as the only explanation", d.Text)
			}
			address, err := n.client().Address(c.ctx, admin.AddressRef{Address: queue})
			if err != nil || len(address.Refusals) != 1 {
				t.Errorf("got the refusals %+v and the error %v, want one refusal", address.Refusals, err)
			}
		},
	})
}
