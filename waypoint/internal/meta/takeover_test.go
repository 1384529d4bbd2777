package meta

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// openOnce sends the request of a client that has left, which its router does not repeat.
func (c *cluster) openOnce(in *pb.OpenRequest) (*pb.OpenResponse, error) {
	return rpc.Call[*pb.OpenResponse](c.ctx, c.client, rpc.MetaGroup, in)
}

func TestG16LateAttachTakesNothingOver(t *testing.T) {
	inCluster(t, 2, nil, func(t *testing.T, c *cluster) {
		first := c.open(attachRequest("l", "a", c.routers[0]))
		working := c.open(attachRequest("l", "a", c.routers[0]))
		for _, selector := range []string{"", "replaces = TRUE"} {
			for _, confirmed := range []string{"", first.Link} {
				late := attachRequest("l", "a", c.routers[1])
				late.Selector, late.MayDisplace = selector, confirmed
				_, err := c.openOnce(late)
				wantRefused(t, err, amqp.ErrCondResourceLocked, "left to another link")
			}
		}
		if s, _ := c.machine().Subscription(working.Sub); s.Gen != working.Gen || s.State != Active {
			t.Errorf("the working link has lost its subscription: %+v", s)
		}
	})
}

// When a quorum returns, the requests of a client's old and new connection arrive together.
func TestG16AbandonedAttachDoesNotStealFromASimultaneousOne(t *testing.T) {
	for _, limits := range []model.Limits{{}, {MaxMessages: 7}} { // new limits take further commands
		inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
			first := c.open(attachRequest("l", "a", c.routers[0]))
			if err := send(c.sim, c.client, &pb.ReportDetachRequest{Sub: first.Sub, Gen: first.Gen, Event: "link-detach"}); err != nil {
				t.Fatal(err)
			}
			c.fabric.Delay("client", "n0", time.Millisecond) // so that both requests arrive together

			answered := make(chan *pb.OpenResponse)
			go func() {
				working, err := callMeta[*pb.OpenResponse](c.sim, c.client, attachRequest("l", "a", c.routers[0]))
				if err != nil {
					t.Error(err)
				}
				answered <- working
			}()
			synctest.Wait()
			in := attachRequest("l", "a", c.routers[0])
			in.Limits = limits.Encode()
			abandoned, _ := c.openOnce(in)
			if working := <-answered; abandoned.GetGen() > working.GetGen() {
				t.Errorf("the abandoned request got generation %d, and the working one %d", abandoned.Gen, working.GetGen())
			}
		})
	}
}
