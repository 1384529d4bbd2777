package leader

import (
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/account/boundgauge"
	"github.com/posthouse/posthouse/waypoint/internal/leader/ingest"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// The resources that the users of one shard share.
var (
	resourceDedup     = account.Resource{Name: "deduplication state", Bytes: true}
	resourceDispatch  = account.Resource{Name: "dispatch state", Bytes: true}
	resourcePrepared  = account.Resource{Name: "prepared transactions", Bytes: true}
	resourceDecisions = account.Resource{Name: "finishing transactions"}
)

// newDedupGauge returns the gauge that shows how much of Config.DedupBytes is in use. The gauge counts only each producer's most
// recent message IDs. Older IDs are evicted first and normally fill all spare room, so counting them would show a healthy shard
// as full.
func newDedupGauge(cfg *Config) prometheus.Collector {
	return boundgauge.New(resourceDedup, strconv.Itoa(int(cfg.Shard)), uint64(cfg.DedupBytes), cfg.Machine.Dedup.RecentBytes)
}

// usageOf handles pb.GetAccountRequest: it returns how much of each shared resource the user holds in this shard.
func (s *leaderState) usageOf(user string) *pb.AccountResponse {
	row := func(r account.Resource, held, bound int64) *pb.ResourceUsage {
		return &pb.ResourceUsage{Resource: r.Name, Bytes: r.Bytes, Held: uint64(held), Bound: uint64(bound)}
	}
	return &pb.AccountResponse{Usage: []*pb.ResourceUsage{
		row(resourceDedup, s.machine.Dedup.HeldBy(user), s.cfg.DedupBytes),
		row(resourceDispatch, s.dispatcher.heldBy(user), s.cfg.DispatchBudget.Usage().Limit),
		row(resourcePrepared, s.transactions.PreparedBytes.Held(user), ingest.MaxPreparedBytes),
		row(resourceDecisions, s.transactions.Decisions.Held(user), ingest.MaxDecisions),
	}}
}
