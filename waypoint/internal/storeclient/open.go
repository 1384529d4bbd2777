package storeclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// attachState is the progress of a link's attach. It is guarded by subscription.mu.
//
// A link attaches in these stages:
//  1. Subscribe queues a job that runs subscription.open on another goroutine.
//  2. The job asks meta (the Raft group that holds the subscriptions) to find or create the subscription, and learns its shard.
//  3. subscription.join registers the link with that shard, whose goroutine sends the attach to the shard's leader.
//  4. The leader responds, and the consumer gets Consumer.Attached.
type attachState struct {
	// withdrawOpen removes the job that runs subscription.open, if the job is still queued. It is nil if the job started at once.
	withdrawOpen func() bool
	cancelOpen   func() // cancels the request to meta; nil until the request begins
	reopens      uint8  // how often the attach has started over; see subscription.reopenLocked

	sent     bool   // an attach has been sent to some leader
	recovery uint64 // the ID of the shard's last recovery (or restore) when the link first attached
	answered bool   // Consumer.Attached has been called
}

// checkRecovery reports whether the link may attach, given the ID of the shard's last recovery. Before the link's first attach,
// checkRecovery only records the ID. A different ID at a later attach means that a recovery has returned the shard to an earlier
// state. The link's deliveries may not exist in that state, so the link must not continue.
func (a *attachState) checkRecovery(id uint64) bool {
	if !a.sent {
		a.recovery = id
	}
	return a.recovery == id
}

// Subscribe implements store.Store.
func (c *Client) Subscribe(req store.SubscribeRequest, consumer store.Consumer) store.Subscription {
	// Copy the source. A lookup (an attach that only asks for an existing subscription) has no source, and gets an empty one.
	var source amqp.Source
	if req.Source != nil {
		source = *req.Source
	}
	req.Source = &source
	if req.Browse {
		return c.browse(req, consumer)
	}
	s := &subscription{client: c, req: req, consumer: consumer}
	s.usage.avgSize = initialAvgSize
	s.deliveries.unacked = map[uint64]*delivery{}
	s.gaps.reported = req.ReportedGaps
	s.ackTimeout.onTimer = s.checkAckTimeout
	s.memory = c.memory.account(req.Memory)
	deadline := time.Now().Add(c.cfg.OpenTimeout)
	s.mu.Lock()
	defer s.mu.Unlock()
	var started bool
	s.attach.withdrawOpen, started = c.linkWorkers.add(req.Owner, func() { s.open(deadline) })
	if !started {
		s.phase = finished // the client is closed, so the consumer is never called
	}
	return s
}

// open resolves the subscription through meta and joins its shard.
func (s *subscription) open(deadline time.Time) {
	ctx, cancel := context.WithDeadline(s.client.ctx, deadline)
	defer cancel()
	s.mu.Lock()
	s.attach.cancelOpen = cancel
	s.mu.Unlock()
	var err error
	if s.options, err = parseProperties(s.req.Properties); err != nil {
		s.refuse(err)
		return
	}
	switch {
	case s.req.Queue:
		err = s.openQueueLink(ctx)
	case s.req.Lookup:
		err = s.lookup(ctx)
	default:
		err = s.openLink(ctx)
		for n := 0; n < maxStartRetries && s.mayBeBackfilling(err); n++ {
			ctx, cancel := context.WithTimeout(s.client.ctx, s.client.cfg.OpenTimeout)
			err = s.openLink(ctx)
			cancel()
		}
	}
	if err != nil {
		s.refuse(err)
	}
}

// maxStartRetries bounds the retries of a request to meta that times out while mayBeBackfilling is true. Each retry waits for up
// to Config.OpenTimeout.
const maxStartRetries = 10

// mayBeBackfilling reports whether err is a timeout that is worth retrying. A subscription that starts in the past can be slow to
// create, because the shard must first index the history.
func (s *subscription) mayBeBackfilling(err error) bool {
	s.mu.Lock()
	detached := s.ending.detached
	s.mu.Unlock()
	return s.options.start != "" && s.options.start != "latest" && errors.As(err, new(timeoutError)) && !detached &&
		s.client.ctx.Err() == nil && s.client.lease.currentMode() != partitioned
}

func (s *subscription) openLink(ctx context.Context) error {
	src := s.req.Source
	expression, hasSelector, filterErr := selector.FromFilters(src.Filter)
	if filterErr != nil {
		return filterErr
	}
	if s.req.Volatile { // a volatile subscription ends with its last link, whatever the source requests
		src = &amqp.Source{
			Address: src.Address, ExpiryPolicy: amqp.ExpireLinkDetach, Filter: src.Filter, DefaultOutcome: src.DefaultOutcome,
			Capabilities: src.Capabilities,
		}
	}
	if _, noLocal := selector.FindNoLocal(src.Filter); noLocal {
		// The shard applies no-local as a selector that excludes this client's own messages.
		expression, hasSelector = selector.Exclude(selector.HashClient(s.req.Owner, s.req.ContainerID), expression), true
	}
	// A link without a selector may keep the subscription's existing selector, provided that the link gives no address, or names
	// the subscription with PropertySubscription.
	keepSelector := !hasSelector && (src.Address == "" || s.options.name != "")
	req := &pb.OpenRequest{
		Identity: s.identity(), Address: src.Address, Selector: expression, KeepSelector: keepSelector,
		Terminus: &pb.Terminus{Durable: uint32(src.Durable), ExpiryPolicy: string(src.ExpiryPolicy), Timeout: src.Timeout,
			Capabilities: symbolStrings(src.Capabilities)},
		Limits: s.options.limits.Encode(), Router: s.client.cfg.Router, Incarnation: s.client.cfg.Incarnation, NoCreate: s.req.NoCreate,
		Start: s.options.start, Reattach: s.req.Reattach, RefuseLowerLimits: s.options.refuseLowerLimits, MayDisplace: s.req.EarlierLink,
		FeatureLevel: pb.FeatureLevel,
	}
	r, err := s.requestOpen(ctx, req)
	if err != nil {
		return err
	}
	if r.Replaced != 0 {
		s.audit("client replaced a subscription",
			"subscription", r.Name, "id", r.Replaced, "new-address", r.Address, "new-selector", fmt.Sprintf("%.2048s", r.Selector))
	}
	if len(r.Shards) != 1 {
		return amqp.Errorf(amqp.ErrCondNotImplemented, "the subscription spans %d shards", len(r.Shards))
	}
	// s.shard is already set if the attach has started over (see reopenLocked). Such a link cannot move to another shard,
	// because the old shard's goroutine may still have work for the link.
	if s.shard != nil && s.shard.id != r.Shards[0] {
		return amqp.Errorf(amqp.ErrCondResourceDeleted, "subscription %q was removed and has moved to another shard; attach again", r.Name)
	}
	s.info = store.SubscriptionInfo{Name: r.Name, Address: r.Address, Source: effectiveSource(src, r.Address, r.Selector, r.Terminus)}
	s.info.Link = r.Link
	if hasSelector && r.Selector != expression {
		s.info.Source.Filter = editedFilters(src.Filter, r.Selector)
	}
	s.gaps.loss = rpc.PartitionLossFromProto(r.Loss)
	s.gaps.ackedLoss = rpc.PartitionLossFromProto(r.AckedLoss)
	s.info.Properties = openProperties(&s.options, r)
	s.expires = r.Terminus.GetExpiryPolicy() != string(amqp.ExpireNever)
	s.link = linkID{r.Sub, r.Gen}
	s.mu.Lock() // Detach may be reading keepOnClose concurrently, to decide whether to remove the subscription.
	s.ending.keepOnClose = r.KeepOnClose
	s.mu.Unlock()
	s.join(s.client.shardOf(r.Shards[0]))
	return nil
}

// requestOpen sends req to meta. In two cases, meta refuses req until the router confirms a condition that only the router can
// check. If the condition holds, requestOpen repeats req with the confirmation.
//   - If the link would read or replace the backlog of an address that req does not name, the user must be allowed to receive
//     from that address (G13).
//   - If the link would take the subscription over from another link, the new link's client must still be connected; see
//     meta/takeover.go.
func (s *subscription) requestOpen(ctx context.Context, req *pb.OpenRequest) (*pb.OpenResponse, error) {
	for {
		r, err := queryMeta[*pb.OpenResponse](ctx, s.client, req)
		refusal, refused := err.(*amqp.Error)
		if !refused {
			return r, err
		}
		if link, displaces := refusal.Info[store.InfoDisplaces].(string); displaces {
			if s.clientHasLeft() {
				return nil, err
			}
			req.MayDisplace = link
			continue
		}
		address, named := refusal.Info[rpc.InfoReplaces].(string)
		if !named || address == req.MayReplace {
			return nil, err
		}
		if err := s.checkAddress(address); err != nil {
			return nil, err
		}
		req.MayReplace = address
	}
}

// clientHasLeft reports whether the link has ended, or is about to end because its client has closed the connection.
func (s *subscription) clientHasLeft() bool {
	s.mu.Lock()
	detached := s.ending.detached
	s.mu.Unlock()
	return detached || s.req.ClientHasLeft()
}

// checkAddress returns an error unless the link's user may receive from address, which is the address of an existing
// subscription. The error does not reveal the address.
func (s *subscription) checkAddress(address string) error {
	if s.req.CheckAddress == nil || s.req.CheckAddress(address) == nil {
		return nil
	}
	if s.req.Queue {
		return amqp.Errorf(amqp.ErrCondUnauthorizedAccess,
			"user %q needs the receive permission on the bindings of this queue too, as in exchanges/NAME/#; "+
				"so does an edge that it connects to", s.req.Owner)
	}
	return amqp.Errorf(amqp.ErrCondUnauthorizedAccess,
		"user %q has a subscription of this name, but may not receive from its address here; an operator can remove it", s.req.Owner)
}

// join registers the link with its shard, unless the link was detached while opening.
func (s *subscription) join(sh *shard) {
	s.mu.Lock()
	s.shard = sh
	detached := s.ending.detached
	if !detached {
		s.phase = joining
		s.stopTimerLocked()
		s.timer = time.AfterFunc(s.client.cfg.OpenTimeout, s.attachTimedOut)
	}
	s.mu.Unlock()
	if detached {
		// Detach was called before meta had identified the subscription, and so could not finish its work. This goroutine must
		// therefore delete the subscription or report the detach to meta.
		s.detachUnjoined()
		return
	}
	// Meta may have reported partition loss (messages that bypassed the subscription during a partition) while the link was
	// opening. Apply that loss first, so that the attach response includes it.
	s.client.applyEarlyLoss(s)
	sh.addLink(s)
	s.mu.Lock()
	ended := s.phase == finished
	s.mu.Unlock()
	// Apply the loss again, because meta may have reported more between the first call and addLink.
	s.client.applyEarlyLoss(s)
	if ended {
		// The link may have finished before addLink, when there was nothing to remove from the shard yet. Remove the link now, or
		// it would stay registered.
		sh.removeLink(s)
	} else if sh.stopped.Load() {
		s.attachTimedOut()
	}
}

// attachTimedOut refuses a link if the shard has not answered its attach. That can happen after a successful subscription.open,
// which does not prove that the shard has a leader.
func (s *subscription) attachTimedOut() {
	s.mu.Lock()
	live := s.phase == joining || s.phase == attached
	answered := s.attach.answered || s.pending.attached
	if !live || answered {
		s.mu.Unlock()
		return
	}
	// Refuse the consumer, but also go through a normal detach. The attach may still reach a shard leader, and meta has counted
	// the link as attached since subscription.open.
	s.settleAll(detaching)
	s.pending.ended = unavailable()
	if s.shard.stopped.Load() {
		s.pending.ended = noQuorumError("cannot attach: ", s.shard.id)
	}
	s.mu.Unlock()
	s.shard.markReady(s)
	s.reportDetach(store.ConnectionClose)
	s.awaitCommit(nil)
}

func (s *subscription) stopTimerLocked() {
	if s.timer != nil {
		s.timer.Stop()
	}
}

func (s *subscription) lookup(ctx context.Context) error {
	r, err := queryMeta[*pb.LookupResponse](ctx, s.client, &pb.LookupRequest{Identity: s.identity()})
	if err == nil {
		err = s.checkAddress(r.Address)
	}
	if err != nil {
		return err
	}
	s.mu.Lock()
	s.link = linkID{sub: r.Sub}
	s.state = subscriptionState{Limits: rpc.Limits(r.Limits)}
	s.gaps.loss = rpc.PartitionLossFromProto(r.Loss)
	s.gaps.ackedLoss = rpc.PartitionLossFromProto(r.AckedLoss)
	s.info = store.SubscriptionInfo{Name: r.Name, Source: effectiveSource(s.req.Source, r.Address, r.Selector, r.Terminus),
		Properties: attachProperties(r.Name, s.currentState())}
	detached := s.ending.detached
	if !detached {
		s.phase = attached
	}
	info := s.info
	s.mu.Unlock()
	if detached {
		s.detachUnjoined()
		return nil
	}
	s.consumer.Attached(info)
	return nil
}

// refuse ends a link that could not be opened.
func (s *subscription) refuse(err error) {
	s.mu.Lock()
	s.phase = finished
	detached := s.ending.detached
	s.ending.detached = true
	done := s.ending.takeDone()
	s.mu.Unlock()
	e := toAMQP(err)
	if !detached {
		s.consumer.Refused(e)
	}
	if done != nil {
		// The link was detached while opening, with a request to delete the subscription. That Detach call is still waiting for
		// its result, and gets meta's error.
		done(e)
	}
}

// callMeta calls meta's leader, retrying until ctx is done. The error is suitable for an AMQP peer.
func (c *Client) callMeta(ctx context.Context, req proto.Message) error {
	_, err := c.cfg.Hub.CallLeader(ctx, rpc.MetaGroup, req)
	return c.amqpError(req, err)
}

// queryMeta is callMeta for an operation with a result.
func queryMeta[Resp proto.Message](ctx context.Context, c *Client, req proto.Message) (Resp, error) {
	resp, err := rpc.Call[Resp](ctx, c.cfg.Hub, rpc.MetaGroup, req)
	return resp, c.amqpError(req, err)
}

// amqpError converts the error of a call to meta into an error for an AMQP peer. It returns nil if err is nil.
func (c *Client) amqpError(req proto.Message, err error) error {
	var refused *rpc.Error
	switch {
	case errors.As(err, &refused) && refused.IsStopped():
		e := unavailable()
		e.Description = refused.Description
		return e
	case errors.As(err, &refused):
		e := &amqp.Error{Condition: amqp.Symbol(refused.Condition), Description: refused.Description}
		for k, v := range refused.Info {
			if e.Info == nil {
				e.Info = make(map[amqp.Symbol]any, len(refused.Info))
			}
			e.Info[amqp.Symbol(k)] = v
		}
		return e
	case err != nil:
		c.log.Warn("meta is not responding", "request", rpc.Name(req), "error", err)
		return timeoutError{unavailable()}
	}
	return nil
}

func symbolStrings(list []amqp.Symbol) []string {
	out := make([]string, len(list))
	for i, s := range list {
		out[i] = string(s)
	}
	return out
}

// outcomes lists the outcomes that a subscription supports.
var outcomes = []amqp.Symbol{amqp.OutcomeAccepted, amqp.OutcomeRejected, amqp.OutcomeReleased, amqp.OutcomeModified}

// effectiveSource returns the source for the attach response, which describes the settings in force (AMQP 3.5.3).
func effectiveSource(requested *amqp.Source, address, expression string, t *pb.Terminus) amqp.Source {
	src := amqp.Source{
		Address: address, Durable: amqp.Durability(t.Durable), ExpiryPolicy: amqp.ExpiryPolicy(t.ExpiryPolicy), Timeout: t.Timeout,
		Filter: selector.ResponseFilters(requested.Filter, expression), DistributionMode: amqp.DistributionCopy,
		DefaultOutcome: requested.DefaultOutcome, Outcomes: slices.Clone(outcomes),
	}
	for _, c := range t.Capabilities {
		src.Capabilities = append(src.Capabilities, amqp.Symbol(c))
	}
	return src
}

// editedFilters returns the filters for the attach response after an operator has changed the subscription's selector. It
// replaces the outdated selector that the link requested with the current expression. A removed selector is reported as TRUE,
// because some clients fail if the response omits their filter.
func editedFilters(requested amqp.FilterSet, expression string) amqp.FilterSet {
	filters := slices.Clone(requested)
	_, text := selector.CutExcluded(expression)
	own, found := requested.Find(amqp.FilterSelectorCode, amqp.FilterSelectorName)
	for i := range filters {
		if found && filters[i].Name == own.Name {
			filters[i].Value = cmp.Or(text, "TRUE")
		}
	}
	if found && text == "" {
		expression += " TRUE" // Append instead of assigning, because expression may still hold the prefix that implements no-local.
	}
	return selector.ResponseFilters(filters, expression)
}
