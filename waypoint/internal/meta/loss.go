package meta

import (
	"cmp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/loglimit"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// lossService tells subscribers how many messages they may have missed during a network partition. A router that is cut off from
// the meta group loses its lease, and with it the guarantee that it knows every address whose messages must be stored. The router
// may then accept publishes without storing them, and reports their number afterward. lossService records this partition loss for
// each subscription, and how much of the loss the subscriber has acknowledged.
//
// A subscriber learns of the loss from the response to the attach, and from a notice to the subscriber's router whenever the loss
// changes. Notices are sent again when a router opens a session, so a lost notice is harmless.
type lossService struct {
	*env
	leases *leaseTable
	queues *queueService
}

// ack records how much of its partition loss a subscriber has acknowledged.
func (lo *lossService) ack(q *request, in *pb.AckLossRequest) {
	lo.proposer.add(&pb.MetaAckLoss{Id: in.Sub, Loss: in.Loss}, func(outcome) {
		q.respond(nil)
		if s := lo.machine.sub(in.Sub); s != nil {
			lo.leases.notifyLoss(s)
		}
	})
}

// report records the publishes that a router without a lease accepted and did not store.
func (lo *lossService) report(q *request, in *pb.ReportLossRequest) {
	o := &pb.MetaReportLoss{
		Router: in.Router, Incarnation: in.Incarnation, Period: in.Period, Other: in.Other, Epoch: in.Epoch, Incomplete: in.Incomplete,
	}
	o.Counts = boundReport(in.Counts, &o.Other)
	granted := o.Counts
	if !lo.cfg.Trusts(in.Router) {
		// A report creates any missing queue that the policy declares at a reported address. Let an untrusted router create
		// queues only at the addresses that it is permitted to serve (its grant).
		state, _ := lo.machine.authState()
		grant := cmp.Or(state.GrantOf(in.Router), &auth.Grant{})
		granted = slices.DeleteFunc(slices.Clone(granted), func(c *pb.AddressCount) bool { return !grant.AllowsAddress(c.Address) })
	}
	lo.queues.ensureDeclaredQueues(q, granted, func() { lo.commitReport(q, in, o) })
}

func (lo *lossService) commitReport(q *request, in *pb.ReportLossRequest, o *pb.MetaReportLoss) {
	lo.proposer.add(o, func(out outcome) {
		if out.code == codeNotFound {
			// The router retries after this error, and may have registered by then.
			q.fail(&rpc.UnavailableError{Text: "the router is not registered"})
			return
		}
		if len(in.Counts) > 0 || in.Other > 0 || in.Incomplete {
			lo.log.WarnContext(loglimit.Keep(), "router reported publishes that were not stored during a partition",
				"router", in.Router, "incarnation", in.Incarnation, "period", in.Period,
				"from", time.UnixMilli(in.From), "until", time.UnixMilli(in.Until), "addresses", len(in.Counts), "others", in.Other,
				"incomplete", in.Incomplete)
		}
		q.respond(nil)
		for _, s := range lo.machine.withLossFrom(o.Router) {
			lo.leases.notifyLoss(s)
		}
	})
}

// maxReportBytes bounds the total size of the addresses in one report in the Raft log.
const maxReportBytes = 256 << 10

// boundReport trims a report to maxReportBytes. Publishes whose address does not fit are added to *other, which counts as a loss
// for the subscriptions on every address that the router did not know. To keep *other small, boundReport keeps the addresses with
// the most publishes.
func boundReport(counts []*pb.AddressCount, other *uint64) []*pb.AddressCount {
	counts = slices.Clone(counts)
	slices.SortStableFunc(counts, func(a, b *pb.AddressCount) int { return cmp.Compare(b.Messages, a.Messages) })
	var bounded []*pb.AddressCount
	bytes := 0
	for _, c := range counts {
		if size := len(c.Address) + 16; len(c.Address) > maxNameBytes || bytes+size > maxReportBytes {
			*other += c.Messages
		} else {
			bounded = append(bounded, c)
			bytes += size
		}
	}
	return bounded
}
