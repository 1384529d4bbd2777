package meta

import (
	"fmt"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// queueService handles the requests for queues.
//
// A queue is an ordinary subscription that Operator owns and that all consumers of the address share. It is created on
// first use: when the policy declares the address as a queue, or when a client expects a queue at an address whose policy
// leaves the type open. Routers learn of such an auto-created queue only through its interest, so it keeps the interest
// until it is really removed.
type queueService struct {
	*env
	leases    *leaseTable
	admission *admission
	lifecycle *lifecycle

	abandoned map[uint64]struct{} // the exclusive queues whose removal is under way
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

// IsDefinedByClient reports whether a client has made the address of s a queue, or has chosen its limits.
func (s *Subscription) IsDefinedByClient() bool {
	return s.autoCreated() || s.ClientLimits != model.Limits{}
}

// isRetiring reports whether s is a queue that will be removed, or put back into service if it is still in use.
func (s *Subscription) isRetiring() bool {
	return hasQueueName(s.Identity) && s.State == Active && (!s.HasInterest || s.Retiring)
}

// limitsKind selects the built-in limits of a subscription.
type limitsKind struct {
	queue       string // the address whose rule applies to a queue, bound or not; empty for a subscription
	autoCreated bool
	bound       bool
	hasLength   bool // its client has declared a length limit
}

func (s *Subscription) limitsKind() limitsKind {
	if !hasQueueName(s.Identity) {
		return limitsKind{}
	}
	return limitsKind{queue: s.queueAddress(), autoCreated: s.autoCreated(), bound: s.Identity.Bound,
		hasLength: s.ClientLimits.MaxMessages != 0}
}

// limitsKindOf is Subscription.limitsKind.
func limitsKindOf(s *pb.SubscriptionInfo) limitsKind {
	if !s.HasQueueName() {
		return limitsKind{}
	}
	return limitsKind{queue: model.QueueAddress(s.Name), autoCreated: s.AutoCreated, bound: s.Bound,
		hasLength: rpc.Limits(s.ClientLimits).MaxMessages != 0}
}

// queueAllowedBy reports whether the queue s may stay in service under policy.
func (s *Subscription) queueAllowedBy(policy *model.Policy) bool {
	rule := policy.For(s.queueAddress())
	return rule.IsQueue() || (s.autoCreated() && rule.AllowsQueue())
}

// Operator is the owner of all queues. No user name begins with $.
const Operator = auth.QueueOwner

// defaultQueueExpiry is how long a declared queue may stay unused if the policy sets no expires-after. It keeps
// addresses with random names from filling the cluster.
const defaultQueueExpiry = 24 * time.Hour

func queueIdentity(address string) *pb.Identity {
	return &pb.Identity{Owner: Operator, Name: model.QueueName(address), Queue: true}
}

// open finds or creates the queue at an address, and responds when every router with a lease knows of it.
// created is the subscription that this request has created, and awaited the one that it last waited for.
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
		// The router would take it for an ordinary queue.
		q.fail(rpc.Errorf(amqp.ErrCondNotImplemented, "the queue %q is bound or exclusive; upgrade this router to use it", s.Name()))
	case replacement != nil:
		qs.lifecycle.await(replacement.ID, q, retry) // the queue is getting its first binding
	case s == nil:
		policy, _ := qs.machine.Policy()
		c := newQueue(policy, address, in.User)
		if qs.isDeadLetterQueueOfUser(policy, address) {
			// Its size must not depend on who uses it first, and there are no more of these than users.
			c.Creator = ""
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
		// The queue is not in service. Its next steps activate it, return it to service or remove it.
		qs.lifecycle.await(s.ID, q, func() { qs.open(q, in, created, s.ID) })
	case s.Epoch > qs.leases.minAckedEpoch(): // its interest was removed and has been added again
		qs.leases.whenAcked(s.Epoch, func() { qs.open(q, in, created, s.ID) })
	default:
		response := &pb.OpenQueueResponse{
			Sub: s.ID, Name: s.Name(), Limits: s.Limits.Encode(), Shard: qs.machine.Shard(address), Loss: s.loss().Proto(),
			AckedLoss: s.AckedLoss.Proto(), Created: s.ID == created, Bound: s.Identity.Bound, Claim: s.Identity.Claim,
		}
		if _, expires := s.expiresAt(nil); expires && in.Declare {
			qs.proposer.add(&pb.MetaRenew{Id: s.ID}, func(out outcome) {
				if out.code != codeOK {
					retry() // the expiry came first
					return
				}
				q.respond(response)
			})
			return
		}
		q.respond(response)
	}
}

// ensureDeclaredQueues calls then once the queues that the policy declares at the addresses of a partition report are
// active. A declared queue exists only from its first use, and the report needs it to record the loss. A queue that cannot
// be created is skipped.
func (qs *queueService) ensureDeclaredQueues(q *request, reported []*pb.AddressCount, then func()) {
	policy, _ := qs.machine.Policy()
	// The initial count belongs to the loop below, so that then cannot run before all queues have been considered.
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

// checkQueue returns why the requested address is not a queue and cannot become one. s is its queue, or nil.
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
		// The broker rule has changed the address's distribution, which the operator would not find in the policy.
		reason = "a broker rule passes its messages directly to a broker; use it without declaring it, " +
			"or remove the rule, create the queue, and add a rule with the mode out or in"
	case reason != "":
	case s != nil:
		// The policy no longer declares the old queue, but would let the client auto-create a new one.
		if !qs.lifecycle.isOrphan(s.ID) {
			return nil // open waits until the old queue is removed, or is found in use and becomes an orphan
		}
		reason = "the policy stopped declaring it while it was in use; restore type: queue, or remove the old queue"
	case qs.machine.hasSubscribers(in.Address):
		// A client must not change the type of an address that other subscribers use as a topic.
		reason = reasonHasSubscribers
	default:
		// The policy leaves the type open and the address has no queue, so the client may auto-create one.
		return nil
	}
	return errNotQueue(in.Address, reason)
}

const reasonHasSubscribers = "it is a topic with durable subscriptions; use it as a topic, or set type: queue in the policy"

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

// isDeadLetterQueueOfUser reports whether address takes the dead letters of a user who exists.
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

// newQueue returns the operation that creates the queue at an address, for a client of user.
func newQueue(policy *model.Policy, address, user string) *pb.MetaCreate {
	c := &pb.MetaCreate{Identity: queueIdentity(address), Address: address, CreatedBy: createdByLink}
	c.Terminus = neverExpiring(nil)
	declared := policy.For(address).IsQueue()
	if declared {
		c.CreatedBy = "policy"
	}
	// The operator has asked for a queue that the policy names in full. Its size must not depend on who uses it first.
	named := policy.For(address).Pattern == address || policy.DeadLetterAddressOfQueue(address) == address
	if !declared || !named {
		c.Creator = user
	}
	limits, _ := resolveFor(policy, address, model.Limits{}, limitsKind{queue: address, autoCreated: !declared})
	c.Limits = limits.Encode()
	return c
}

// requestLimits gives the new queue c the limits of the request that creates it.
func requestLimits(policy *model.Policy, c *pb.MetaCreate, in *pb.OpenQueueRequest) error {
	requested := rpc.Limits(in.Limits)
	switch {
	case in.User == "":
		c.OperatorLimits = requested.Encode()
	case c.Creator == "":
		// The policy names the queue in full; see newQueue. The caller sees in the response whether its limits differ.
		return nil
	case !in.AutoCreate && requested != model.Limits{}:
		// A queue without these limits would contradict every later declaration.
		return rpc.Errorf(amqp.ErrCondUnauthorizedAccess,
			"the queue %q does not exist, and choosing its limits requires the create-queue permission", c.Address)
	default:
		requested = withImpliedLimits(policy, c.Address, requested)
		c.ClientLimits = requested.Encode()
	}
	limits, adjusted := resolveFor(policy, c.Address, requested, newSubscription(c).limitsKind())
	if len(adjusted) > 0 {
		return errOverCap(adjusted)
	}
	if err := CheckPriority(requested, limits, true); err != nil {
		return err
	}
	c.Limits = limits.Encode()
	return nil
}

// withImpliedLimits completes a client's declaration. At RabbitMQ a declared length limit is the only one.
// max-bytes still keeps its default, because a higher one could use up the user's cap on bytes.
func withImpliedLimits(policy *model.Policy, address string, declared model.Limits) model.Limits {
	if declared.MaxMessages == 0 && declared.MaxBytes == 0 {
		return declared
	}
	highest, _ := policy.ResolveQueue(address, model.Limits{MaxMessages: model.Unlimited})
	return declared.Or(model.Limits{MaxMessages: highest.MaxMessages})
}

// ResolveQueue returns the limits that the policy gives a declared queue.
func ResolveQueue(policy *model.Policy, address string) model.Limits {
	limits, _ := resolveFor(policy, address, model.Limits{}, limitsKind{queue: address})
	return limits
}

// resolveFor returns the effective limits. It adds a default expiry for a queue that the policy declares, which its next use
// creates again. An auto-created queue has no default expiry: its address would silently turn into a topic.
func resolveFor(policy *model.Policy, address string, requested model.Limits,
	kind limitsKind) (limits model.Limits, adjusted []model.Adjustment) {
	if kind.queue == "" {
		return policy.Resolve(address, requested)
	}
	if kind.bound {
		limits, adjusted = policy.ResolveBoundQueue(kind.queue, address, requested)
	} else {
		if kind.hasLength {
			// As at RabbitMQ. This is not part of the client's request, so that the bindings of the queue can still choose reject.
			requested = requested.Or(model.Limits{Overflow: model.OverflowDropOldest})
		}
		limits, adjusted = policy.ResolveQueue(kind.queue, requested)
	}
	expiryUnset := limits.ExpiresAfterMS == model.Unlimited && requested.ExpiresAfterMS == 0
	if !kind.autoCreated && expiryUnset {
		limits.ExpiresAfterMS = uint64(defaultQueueExpiry.Milliseconds())
	}
	return limits, adjusted
}

// retireIdle starts to retire the queues that a shard reports as unused. Routers stop publishing to a queue before it
// is removed, so no accepted message is removed with it.
func (qs *queueService) retireIdle(q *request, in *pb.ReportIdleRequest) {
	for _, id := range in.Subs {
		if s := qs.machine.sub(id); s != nil && s.Identity.Queue && s.State == Active && !s.isRetiring() {
			qs.proposer.add(beginRetiring(s), func(outcome) { qs.lifecycle.advance(s.ID) })
		}
	}
	q.respond(nil)
}
