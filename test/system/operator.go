package system

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// changeKind is something that an operator does.
type changeKind string

const (
	create     changeKind = "create"
	edit       changeKind = "edit"
	setLimit   changeKind = "set-limit"
	seek       changeKind = "seek"
	trySeek    changeKind = "try-seek" // a dry run
	deletion   changeKind = "delete"   // always followed by a restoration
	restore    changeKind = "undelete"
	redeliver  changeKind = "redeliver"
	purge      changeKind = "purge" // with --keep
	resume     changeKind = "resume"
	revoke     changeKind = "revoke" // always followed by a grant
	grant      changeKind = "grant"
	setPolicy  changeKind = "set-policy"
	setMembers changeKind = "set-members"
)

// adminRequest sends one request. A repetition must do no harm.
type adminRequest func(ctx context.Context, api *admin.Client) error

// begin records that a change is about to be requested.
func (h *history) begin(c *change) *change {
	h.record(func() {
		c.period = period{h.now(), never}
		h.changes = append(h.changes, c)
	})
	return c
}

// isAnswered reports whether a request has succeeded or was refused. Otherwise it may have taken effect, or may yet.
func isAnswered(err error) bool {
	return err == nil || (errors.As(err, new(*admin.Error)) && !errors.Is(err, admin.ErrUnavailable))
}

// ask repeats a request at random members until one answers. It reports whether that took several attempts.
func (a actor) ask(request adminRequest, announce func(node string)) (wasRepeated bool, err error) {
	for {
		node := pick(a.random, a.system.Members())
		announce(node)
		err := request(a.ctx, a.system.Admin(node))
		if isAnswered(err) || !sleep(a.ctx, 500*time.Millisecond) {
			return wasRepeated, err
		}
		wasRepeated = true
	}
}

// must makes a request that nothing may refuse, at a time without faults.
func (a actor) must(what string, request adminRequest) {
	if _, err := a.ask(request, func(string) {}); err != nil {
		a.history.problem("cannot %s: %v", what, err)
	}
}

// perform makes a change, and records it. It returns once the change can have no further effect.
func (a actor) perform(c *change, request adminRequest) error {
	a.history.begin(c)
	wasRepeated, err := a.ask(request, a.nemesis.announce)
	if wasRepeated {
		// An earlier attempt may still be on its way, behind a fault.
		a.nemesis.outlast(a.ctx)
	}
	a.history.record(func() { c.ended, c.err, c.wasRepeated = a.history.now(), err, wasRepeated })
	return err
}

// ignoring returns a request whose only result is its error.
func ignoring[Request, Result any](method func(*admin.Client, context.Context, Request) (Result, error), r Request) adminRequest {
	return func(ctx context.Context, api *admin.Client) error {
		_, err := method(api, ctx, r)
		return err
	}
}

func (b *backlog) mayBeAbsent() bool {
	return b.creation != atStart || slices.Contains(b.changes, deletion)
}

func (b *backlog) createRequest() adminRequest {
	if b.isQueue {
		return ignoring((*admin.Client).CreateQueue, admin.CreateQueueRequest{Address: b.name, Limits: b.limits})
	}
	return ignoring((*admin.Client).CreateSubscription, admin.CreateSubscriptionRequest{
		Name: b.name, Owner: b.owner, Address: b.first.address(), Selector: b.first.selector(), Shared: b.isShared, Limits: b.limits,
	})
}

// tend is the operator of one backlog. Its changes follow each other, so the checker knows their order.
func (a actor) tend(b *backlog) {
	if b.creation == lateByOperator {
		sleep(a.calm, a.between(time.Second, 20*time.Second))
		a.create(b)
	}
	for sleep(a.calm, a.between(time.Second, 8*time.Second)) {
		a.observe(b)
		if len(b.changes) > 0 && a.chance(70) {
			a.change(b, pick(a.random, b.changes))
		}
	}
}

// watch records the status of a backlog often, so that the checker can tell how full the backlog was at each drop.
func (a actor) watch(b *backlog) {
	for sleep(a.calm, a.between(200*time.Millisecond, time.Second)) {
		a.observe(b)
	}
}

// observe records a backlog's status, if the member that it asks knows that.
func (a actor) observe(b *backlog) (s admin.Subscription, err error) {
	ctx, cancel := context.WithTimeout(a.ctx, minPatience)
	defer cancel()
	asked := a.history.now()
	s, err = a.system.Admin(pick(a.random, a.system.Members())).Subscription(ctx, b.ref())
	if err == nil && s.Error != "" {
		err = errors.New(s.Error)
	}
	if err == nil {
		a.history.record(func() { a.history.statuses = append(a.history.statuses, status{b, asked, a.history.now(), s}) })
	}
	return s, err
}

func (a actor) change(b *backlog, kind changeKind) {
	c := &change{kind: kind, backlog: b}
	var request adminRequest
	switch kind {
	case edit:
		if b.isBound {
			request, c.definition = a.toggleBinding(b)
			c.details = fmt.Sprint(c.definition)
			break
		}
		c.definition = a.plan.newDefinition(a.random, b.flow)
		c.details = fmt.Sprint(c.definition)
		request = ignoring((*admin.Client).EditSubscription, admin.EditSubscriptionRequest{
			SubscriptionRef: b.ref(), Address: new(c.definition.address()), Selector: new(c.definition.selector()),
		})
	case setLimit:
		c.maxMessages = 5 + a.Uint64N(30)
		c.details = fmt.Sprint(c.maxMessages)
		request = b.limitsRequest(model.Limits{MaxMessages: c.maxMessages})
	case seek:
		c.details = "latest"
		if c.rewind = oneOf(a.random, 0, time.Second, 4*time.Second, 4*time.Second); c.rewind > 0 {
			c.details = fmt.Sprint(-c.rewind)
		}
		request = ignoring((*admin.Client).Seek, admin.SeekRequest{SubscriptionRef: b.ref(), To: c.details})
		if !b.isQueue && !b.isBound && c.rewind != time.Second {
			request = a.byOwnerFirst(c, request)
		}
	case deletion:
		request = ignoring((*admin.Client).DeleteSubscription, admin.DeleteSubscriptionRequest{SubscriptionRef: b.ref()})
		defer a.restore(b)
	case redeliver:
		request = b.redeliverRequest(a.chance(50))
	case purge:
		request = ignoring((*admin.Client).Purge, admin.PurgeRequest{SubscriptionRef: b.ref(), Keep: true})
	case resume:
		request = ignoring((*admin.Client).Resume, b.ref())
	}
	_ = a.perform(c, request) // the checker judges refusals
}

// byOwnerFirst returns a request that the backlog's owner makes, and that the operator repeats if the owner is refused.
func (a actor) byOwnerFirst(c *change, request adminRequest) adminRequest {
	return func(ctx context.Context, api *admin.Client) error {
		err := request(ctx, &admin.Client{URL: api.URL, HTTPClient: api.HTTPClient, User: c.backlog.owner, Password: password})
		if err != nil && isAnswered(err) {
			return request(ctx, api)
		}
		a.history.record(func() { c.byOwner = err == nil })
		return err
	}
}

func (a actor) restore(b *backlog) {
	sleep(a.calm, a.between(0, 4*time.Second))
	undelete := ignoring((*admin.Client).Undelete, admin.UndeleteRequest{SubscriptionRef: b.ref()})
	if a.perform(&change{kind: restore, backlog: b}, unlessActive(b, undelete)) != nil {
		a.create(b)
	}
}

func (a actor) create(b *backlog) {
	request := unlessActive(b, b.createRequest())
	if b.isBound {
		request = a.createBound(b)
	}
	_ = a.perform(&change{kind: create, backlog: b, definition: b.first}, request) // the checker judges refusals
}

// unlessActive returns a request whose refusal counts as success if the backlog exists, as it does after a lost response.
func unlessActive(b *backlog, request adminRequest) adminRequest {
	return func(ctx context.Context, api *admin.Client) error {
		err := request(ctx, api)
		if err == nil || !isAnswered(err) {
			return err
		}
		switch s, lookupErr := api.Subscription(ctx, b.ref()); {
		case !isAnswered(lookupErr):
			return lookupErr
		case lookupErr != nil:
			return err
		case s.State != "active":
			return admin.Errorf(admin.ErrUnavailable, "%s is %s", b.name, s.State)
		}
		return nil
	}
}

func (b *backlog) limitsRequest(l model.Limits) adminRequest {
	return ignoring((*admin.Client).SetLimits, admin.SetLimitsRequest{SubscriptionRef: b.ref(), Limits: l})
}

func (b *backlog) redeliverRequest(leaveRoom bool) adminRequest {
	return func(ctx context.Context, api *admin.Client) error {
		_, err := api.RedeliverAll(ctx, admin.RedeliverRequest{SubscriptionRef: b.ref(), LeaveRoom: leaveRoom}, func(admin.Redelivery) {})
		return err
	}
}

// changePermissions takes a flow away from a user for a while, again and again.
func (a actor) changePermissions(user string) {
	for sleep(a.calm, a.between(time.Second, 20*time.Second)) {
		a.whileRevoked(user, pick(a.random, a.plan.flows), func() { sleep(a.calm, a.between(time.Second, 15*time.Second)) })
	}
}

// whileRevoked takes a flow away from a user until work returns.
func (a actor) whileRevoked(user string, f *flow, work func()) {
	allow := func(patterns []string) adminRequest {
		return ignoring((*admin.Client).UpdateRole, admin.UpdateRoleRequest{Name: user, Receive: &patterns})
	}
	_ = a.perform(&change{kind: revoke, user: user, flow: f, details: f.namespace}, allow(a.plan.readable(f)))
	work()
	_ = a.perform(&change{kind: grant, user: user, flow: f, details: f.namespace}, allow(a.plan.readable(nil)))
}

// seekWithoutPermission has an owner try a seek while it may not receive. It must run before the faults, because
// ownersNeedThePermission judges only undisturbed periods, and the faults leave few of those.
func (a actor) seekWithoutPermission(b *backlog) {
	a.whileRevoked(b.owner, b.flow, func() {
		c := &change{kind: trySeek, backlog: b}
		request := ignoring((*admin.Client).Seek, admin.SeekRequest{SubscriptionRef: b.ref(), To: "latest", DryRun: true})
		// The checker can order the three changes only if time passes between them.
		time.Sleep(time.Millisecond)
		_ = a.perform(c, a.byOwnerFirst(c, request))
		time.Sleep(time.Millisecond)
	})
}

func (a actor) changePolicy() {
	for sleep(a.calm, a.between(time.Second, 10*time.Second)) {
		policy := a.plan.policy(&a.random)
		_ = a.perform(&change{kind: setPolicy, policy: policy}, policyRequest(policy)) // the checker judges refusals
	}
}

func policyRequest(p model.Policy) adminRequest {
	return ignoring((*admin.Client).SetPolicy, admin.SetPolicyRequest{Policy: admin.PolicyDocument{Policy: p}})
}

func applyRequest(r admin.ApplyRequest) adminRequest {
	return func(ctx context.Context, api *admin.Client) error {
		result, err := api.Apply(ctx, r)
		return cmp.Or(err, result.Err())
	}
}

// bridgeRequest adds a broker with one rule.
func bridgeRequest(broker admin.ManifestBroker, rule model.BrokerRule) adminRequest {
	return applyRequest(admin.ApplyRequest{Manifest: admin.Manifest{
		Sections:    []string{admin.SectionBrokers, admin.SectionBrokerRules},
		Brokers:     []admin.ManifestBroker{broker},
		BrokerRules: []model.BrokerRule{rule},
	}})
}

func deleteRequest(kind, name string) adminRequest {
	return applyRequest(admin.ApplyRequest{Delete: admin.ObjectRef{Kind: kind, Name: name}})
}
