package meta

import (
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// queueService handles the requests for queues.
//
// A queue is an ordinary subscription that the pseudo-user Operator owns and that all consumers of the address share. A queue is
// created on first use, in two cases:
//   - A declared queue is at an address to which the policy gives the type queue.
//   - An auto-created queue is at an address where a client expects a queue, and the policy sets no type.
//
// Routers are told which addresses need their messages stored; an entry in that list is called an interest. Only the interest
// tells routers that an auto-created queue exists, so such a queue keeps its interest until its removal is certain.
//
// A bound queue is a queue that a client has bound to an exchange, as in RabbitMQ. An exclusive queue belongs to one connection,
// which Identity.Claim names.
type queueService struct {
	*env
	leases    *leaseTable
	admission *admission
	lifecycle *lifecycle

	// abandoned holds the IDs of the exclusive queues that are being removed because the router of their connection is gone. It
	// keeps the periodic check from starting the same removal again.
	abandoned map[uint64]struct{}
}

// Values of Subscription.CreatedBy.
const (
	createdByLink     = "link" // a client's link
	createdByOperator = "operator"
)

// autoCreated reports whether s is an auto-created queue.
func (s *Subscription) autoCreated() bool {
	return hasQueueName(s.Identity) && s.CreatedBy == createdByLink
}

// IsDefinedByClient reports whether a client has made the address of s a queue, or has chosen the limits of s.
func (s *Subscription) IsDefinedByClient() bool {
	return s.autoCreated() || s.ClientLimits != model.Limits{}
}

// isRetiring reports whether s is a queue that will be removed if unused, and otherwise returned to service.
func (s *Subscription) isRetiring() bool {
	return hasQueueName(s.Identity) && s.State == Active && (!s.HasInterest || s.Retiring)
}

// queueAllowedBy reports whether the queue s may stay in service under policy.
func (s *Subscription) queueAllowedBy(policy *model.Policy) bool {
	rule := policy.For(s.queueAddress())
	return rule.IsQueue() || (s.autoCreated() && rule.AllowsQueue())
}

// Operator is the owner of all queues except bound queues. It begins with $, which no user name does.
const Operator = auth.QueueOwner

func queueIdentity(address string) *pb.Identity {
	return &pb.Identity{Owner: Operator, Name: model.QueueName(address), Queue: true}
}

// open finds or creates the queue at an address, and responds when the queue is known to every router that holds a lease from
// meta. open calls itself again after each wait. created is the ID of the queue that this request has created, which sets Created
// in the response. awaited is the ID of the queue that the request last waited for, and is used to report that the shard has
// refused the queue's cursor. Both are 0 in the first call.
func (qs *queueService) open(q *request, in *pb.OpenQueueRequest, created, awaited uint64) {
	if q.answered {
		return
	}
	if err := qs.lifecycle.startError(awaited); err != nil {
		q.fail(err)
		return
	}
	address := in.Address
	if err := checkSubscription(queueIdentity(address), address, "", nil); err != nil {
		q.fail(err)
		return
	}
	retry := func() { qs.open(q, in, created, 0) }
	s, replacement := qs.machine.find(queueIdentity(address))
	if !qs.admitClaim(q, in, s, retry) {
		return
	}
	if err := qs.checkQueue(in, s); err != nil {
		q.fail(err)
		return
	}
	needsNewRouter := s != nil && (s.Identity.Bound || s.Identity.Claim != nil)
	switch {
	case needsNewRouter && !in.Declare && in.FeatureLevel < storage.ExchangesLevel:
		// An older router would mistake s for an ordinary queue.
		q.fail(rpc.Errorf(amqp.ErrCondNotImplemented, "the queue %q is bound or exclusive; upgrade this router to use it", s.Name()))
	case replacement != nil:
		// The queue is getting its first binding, so a bound queue is being created to replace it. Wait for the bound queue.
		qs.lifecycle.await(replacement.ID, q, retry)
	case s == nil:
		policy, _ := qs.machine.Policy()
		c := newQueue(policy, address, in.User)
		if qs.isDeadLetterQueueOfUser(policy, address) {
			// A user's dead-letter queue is charged to no user. Otherwise the quota of whichever user first needs the queue would
			// decide its size. No quota is needed to limit the number of these queues, because each belongs to an existing user.
			c.Creator = ""
			resolveCreation(policy, c)
		}
		c.Identity.Claim = in.Claim
		if in.Claim != nil && c.Creator == "" {
			q.fail(rpc.Errorf(amqp.ErrCondNotAllowed, "the policy names the queue %q, so it cannot be exclusive; use another name", address))
			return
		}
		if err := requestLimits(policy, c, in); err != nil {
			q.fail(err)
			return
		}
		strict := rpc.Limits(in.Limits).MaxBytes != 0 // an explicit max-bytes is granted in full or refused
		if qs.admission.admit(q, c, strict, retry) {
			qs.lifecycle.create(c, func(out outcome) {
				if out.code == codeOK {
					created = out.id
				}
				qs.open(q, in, created, out.id)
			})
		}
	case s.State == Creating || s.isRetiring() || (s.Identity.Queue && !qs.machine.allowsQueue(s)):
		// The queue is not in service. Wait until the lifecycle has activated the queue, returned it to service or removed it.
		qs.lifecycle.await(s.ID, q, func() { qs.open(q, in, created, s.ID) })
	case s.Epoch > qs.leases.minAckedEpoch(): // The queue has been put back into service, and some routers do not know that yet.
		qs.leases.whenAcked(s.Epoch, func() { qs.open(q, in, created, s.ID) })
	default:
		response := &pb.OpenQueueResponse{
			Sub: s.ID, Name: s.Name(), Limits: s.Limits.Encode(), Shard: qs.machine.Shard(address), Loss: s.loss().Proto(),
			AckedLoss: s.AckedLoss.Proto(), Created: s.ID == created, Bound: s.Identity.Bound, Claim: s.Identity.Claim,
		}
		// As in RabbitMQ, declaring a bound queue again restarts its expiry timer.
		if _, expires := s.expiresAt(nil); expires && in.Declare {
			qs.proposer.add(&pb.MetaRenew{Id: s.ID}, func(out outcome) {
				if out.code != codeOK {
					retry() // the queue expired before MetaRenew could restart its expiry timer
					return
				}
				q.respond(response)
			})
			return
		}
		q.respond(response)
	}
}

// ensureDeclaredQueues prepares for a router's report of partition loss: publishes that the router accepted without storing them,
// while it had no lease. A loss can be recorded only on an existing queue, but a declared queue does not exist until its first
// use. So this creates the declared queues at the reported addresses, waits until they are active, and runs the callback. A queue
// that cannot be created is skipped.
func (qs *queueService) ensureDeclaredQueues(q *request, reported []*pb.AddressCount, then func()) {
	policy, _ := qs.machine.Policy()
	// pending starts at 1 for the loop below, so that the callback cannot run before all queues have been considered.
	pending := 1
	done := func() {
		if pending--; pending == 0 {
			then()
		}
	}
	var await func(id uint64)
	await = func(id uint64) {
		if s := qs.machine.sub(id); s == nil || s.State != Creating {
			done()
			return
		}
		qs.lifecycle.await(id, q, func() { await(id) })
	}
	for _, c := range reported {
		identity := queueIdentity(c.Address)
		if !policy.For(c.Address).IsQueue() || checkSubscription(identity, c.Address, "", nil) != nil {
			continue
		}
		if s, _ := qs.machine.find(identity); s != nil {
			pending++
			await(s.ID)
		} else if create := newQueue(policy, c.Address, ""); qs.admission.checkBounds(newSubscription(create)) == nil {
			pending++
			qs.lifecycle.create(create, func(out outcome) { await(out.id) })
		}
	}
	done()
}

// checkQueue returns an error if the requested address is not a queue and cannot become a queue. s is the existing queue, or nil.
func (qs *queueService) checkQueue(in *pb.OpenQueueRequest, s *Subscription) *rpc.Error {
	policy, _ := qs.machine.Policy()
	rule := policy.For(in.Address)
	reason := whyNoAutoCreation(rule, in.Address)
	switch {
	case rule.IsQueue() || (s != nil && (s.Identity.Bound || s.queueAllowedBy(policy))):
		return nil
	case !in.AutoCreate:
		return rpc.Errorf(amqp.ErrCondPreconditionFailed, "%q is not a queue under the current policy", in.Address)
	case policy.Brokered(in.Address) != "":
		// A broker rule has changed the address's distribution, which rules out a queue. whyNoAutoCreation would blame the
		// distribution, but the operator would not find that setting in the policy. So name the broker rule instead.
		reason = "a broker rule passes its messages directly to a broker; use it without declaring it, " +
			"or remove the rule, create the queue, and add a rule with the mode out or in"
	case reason != "":
	case s != nil:
		// The policy no longer declares the old queue, but would let the client auto-create a new queue. The old queue is removed
		// if it is unused, and otherwise stays as an orphan.
		if !qs.lifecycle.isOrphan(s.ID) {
			// queueService.open waits for the old queue's removal. If the queue becomes an orphan instead, open calls checkQueue
			// again, and gets the error below.
			return nil
		}
		reason = "the policy stopped declaring it while it was in use; restore type: queue, or remove the old queue"
	case qs.machine.hasSubscribers(in.Address):
		// A client must not change the type of an address that other subscribers use as a topic.
		reason = reasonHasSubscribers
	default:
		// The policy sets no type and the address has no queue, so the client may auto-create the queue.
		return nil
	}
	return errNotQueue(in.Address, reason)
}

const reasonHasSubscribers = "it is a topic with durable subscriptions; use it as a topic, or set type: queue in the policy, " +
	"or remove the subscriptions that `posthouse subscription ls` lists for it"

func errNotQueue(address, reason string) *rpc.Error {
	return rpc.Errorf(amqp.ErrCondNotAllowed, "%q is not a queue: %s", address, reason)
}

// whyNoAutoCreation returns why an address or its rule forbids auto-creating a queue, or "".
func whyNoAutoCreation(rule *model.Rule, address string) string {
	switch {
	case strings.HasPrefix(address, "$"):
		return "addresses that begin with $ are topics of the routers; use it as a topic"
	case strings.HasPrefix(address, model.ExchangePrefix):
		return "addresses that begin with " + model.ExchangePrefix + " are the topics of exchanges; use it as a topic"
	case !rule.AllowsQueue() && rule.Type != "":
		return fmt.Sprintf("its policy sets type: %s; use it as a topic, or change the policy", rule.Type)
	case !rule.AllowsQueue():
		return fmt.Sprintf("its policy sets distribution: %s; use it as a topic, or change the policy", rule.Distribution)
	case !rule.MayAutoCreate():
		return "its policy has auto-create-queues: false; declare the queue in the policy with type: queue"
	}
	return ""
}

// isDeadLetterQueueOfUser reports whether address is the dead-letter queue of an existing user.
func (qs *queueService) isDeadLetterQueueOfUser(policy *model.Policy, address string) bool {
	to := policy.DeadLetterAddressOfQueue(address)
	if to == "" {
		return false
	}
	state, _ := qs.machine.authState()
	for user := range state.Users {
		if model.DeadLetterQueue(to, user, "") == address {
			return true
		}
	}
	return model.DeadLetterQueue(to, auth.Anonymous, "") == address
}

// newQueue returns the operation that creates the queue at an address, on behalf of the given user.
func newQueue(policy *model.Policy, address, user string) *pb.MetaCreate {
	c := &pb.MetaCreate{Identity: queueIdentity(address), Address: address, CreatedBy: createdByLink}
	c.Terminus = neverExpiring(nil)
	declared := policy.For(address).IsQueue()
	if declared {
		c.CreatedBy = "policy"
	}
	// A declared queue whose exact address appears in the policy is charged to Operator, so that the caps of its first user do
	// not affect the queue's size. Any other queue is charged to the user.
	named := policy.For(address).Pattern == address || policy.DeadLetterAddressOfQueue(address) == address
	if !declared || !named {
		c.Creator = user
	}
	resolveCreation(policy, c)
	return c
}

// requestLimits gives the new queue c the limits that the creating request asks for.
func requestLimits(policy *model.Policy, c *pb.MetaCreate, in *pb.OpenQueueRequest) error {
	requested := rpc.Limits(in.Limits)
	switch {
	case in.User == "":
		c.OperatorLimits = requested.Encode()
	case c.Creator == "":
		// The queue is charged to no user, because the policy defines it (see newQueue). Ignore the client's limits; the response
		// tells the client the limits in force.
		return nil
	case !in.AutoCreate && requested != model.Limits{}:
		// The client asks for limits, but AutoCreate is false, which here means that the user lacks the create-queue permission.
		// Refuse instead of creating the queue without the limits, because the client's later declarations would all conflict
		// with such a queue.
		return rpc.Errorf(amqp.ErrCondUnauthorizedAccess,
			"the queue %q does not exist, and choosing its limits requires the create-queue permission", c.Address)
	default:
		requested = withImpliedLimits(policy, c.Address, requested)
		c.ClientLimits = requested.Encode()
	}
	limits, adjusted := resolveCreation(policy, c)
	if len(adjusted) > 0 {
		return errOverCap(adjusted)
	}
	return CheckPriority(requested, limits, true)
}

// withImpliedLimits completes the limits that a client has declared. In RabbitMQ, a declared length limit is the queue's only
// limit, so if the client declares only max-bytes, max-messages is raised to the cap. The reverse is not done: if the client
// declares only max-messages, max-bytes keeps the default, because a higher value could use up the user's cap on bytes.
func withImpliedLimits(policy *model.Policy, address string, declared model.Limits) model.Limits {
	if declared.MaxMessages == 0 && declared.MaxBytes == 0 {
		return declared
	}
	highest, _ := policy.ResolveQueue(address, model.Limits{MaxMessages: model.Unlimited})
	return declared.Or(model.Limits{MaxMessages: highest.MaxMessages})
}

// retireIdle starts to retire the queues that a shard reports as unused: each is removed unless it turns out to be in use again.
// No accepted message is lost; see beginRetiring.
func (qs *queueService) retireIdle(q *request, in *pb.ReportIdleRequest) {
	for _, id := range in.Subs {
		if s := qs.machine.sub(id); s != nil && s.Identity.Queue && s.State == Active && !s.isRetiring() {
			qs.proposer.add(beginRetiring(s), func(outcome) { qs.lifecycle.advance(s.ID) })
		}
	}
	q.respond(nil)
}
