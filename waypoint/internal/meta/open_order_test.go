package meta

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func TestEarlierAttachOfARouterDoesNotStealFromALaterOne(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		c.open(attachRequest("l", "a", c.routers[0]))
		c.fabric.Delay("client", "n0", time.Millisecond) // so that both requests arrive together

		slow := attachRequest("l", "a", c.routers[0])
		slow.Limits = model.Limits{MaxMessages: 7}.Encode() // takes further commands
		answered := make(chan *pb.OpenResponse)
		go func() {
			response, err := callMeta[*pb.OpenResponse](c.sim, c.client, slow)
			if err != nil {
				t.Error(err)
			}
			answered <- response
		}()
		synctest.Wait()
		later := c.open(attachRequest("l", "a", c.routers[0]))
		if earlier := <-answered; earlier.GetGen() > later.Gen {
			t.Errorf("the earlier request got generation %d, and the later one %d", earlier.Gen, later.Gen)
		}
	})
}
