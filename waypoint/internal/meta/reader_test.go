package meta

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A non-durable reader has room for its history, leaves its owner quota, and never rejects a publish.
func TestG09ReaderGetsRoomWithinItsQuotaAndDropsOldest(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		rule := model.Rule{Pattern: "a.#", RetainBytes: 20 * mib, Defaults: model.Limits{MaxBytes: 10 * mib, Overflow: model.OverflowReject}}
		policy := model.Policy{Rules: []model.Rule{rule}, Users: []model.UserRule{{Name: "anna", MaxBytes: 100 * mib}}}
		if _, err := c.meta.SetPolicy(c.ctx, &pb.SetPolicyRequest{Policy: policy.Encode()}); err != nil {
			t.Fatal(err)
		}
		for i, want := range []uint64{30, 30, 20, 10} {
			in := attachRequest("l", "a.b", c.routers[0])
			in.Identity = &pb.Identity{Owner: "anna", Name: fmt.Sprint(model.ReaderPrefix, i), Volatile: true}
			out, err := callMeta[*pb.OpenResponse](c.sim, c.client, in)
			if err != nil {
				t.Fatal(err)
			}
			if got := rpc.Limits(out.Limits); got.MaxBytes != want*mib || got.Overflow != model.OverflowDropOldest {
				t.Errorf("reader %d has the limits %+v, want %d MiB and drop-oldest", i, got, want)
			}
		}
	})
}

func TestG02OpenRefusesToCreateLostOrForbiddenSubscriptions(t *testing.T) {
	durable, shared := &pb.Identity{Owner: "anna", Name: "n"}, &pb.Identity{Owner: "anna", Name: "n", Shared: true, Volatile: true}
	reader := &pb.Identity{Owner: "anna", Name: model.ReaderPrefix + "x", Volatile: true}
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		for want, in := range map[string]*pb.OpenRequest{
			"lost its position":                 {Identity: reader, Address: "a", Reattach: true, Start: "earliest"},
			`"n" was removed or expired`:        {Identity: durable, Address: "a", Reattach: true},
			"edge router was disconnected":      {Identity: shared, Address: "a", Reattach: true, Start: "earliest"},
			`may not read "a" from a start`:     {Identity: reader, Address: "a", NoCreate: true},
			"cannot read from a start position": {Identity: reader, Address: "#"},
			"are reserved":                      {Identity: &pb.Identity{Owner: "anna", Name: reader.Name}, Address: "a"},
		} {
			in.Router = "r"
			if _, err := callMeta[*pb.OpenResponse](c.sim, c.client, in); !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("got %v, want an error with %q", err, want)
			}
		}
		in := attachRequest("l", "a", c.routers[0])
		in.Identity, in.Reattach = shared, true
		if _, err := callMeta[*pb.OpenResponse](c.sim, c.client, in); err != nil {
			t.Errorf("a shared non-durable subscription without a start position was not created again: %v", err)
		}
	})
}
