package operations

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file applies a manifest, which describes the desired state of the cluster. There are two phases:
//
//  1. Planning reads the cluster's state once, and edits a copy. Each object is thus checked against the state in which the
//     object will be applied. For example, a subscription is checked against the manifest's own policy and users. Planning
//     changes nothing in the cluster, and collects all problems.
//  2. Running commits the plan's steps, stage by stage, and stops at the first failure. Every stage leaves a state from which the
//     same manifest can be planned again, so a failure needs neither a rollback nor a record of the progress.
//
// A client could not do the same with one request per object. The client could neither compare secrets nor check a request
// against a state that does not exist yet, and would have to change roles and users one at a time.

// stage orders the steps of a plan. The steps of one stage are independent, and run concurrently.
type stage int

const (
	// stageAccess creates and changes roles, issuers, users, grants and brokers in one commit, so that a user keeps a permission
	// that moves from one role to another.
	stageAccess stage = iota
	// stageHold keeps the new policy from dropping messages halfway through the plan. For example, if the policy lowers a
	// subscription's max-messages from 1,000 to 100 and a later stage raises it to 2,000, this stage pins the limit at 1,000
	// (limitsToHold). This stage also makes a subscription shared if a later stage sets its limit priority-delivery, because that
	// limit requires a shared subscription.
	stageHold
	stagePolicy
	// stageRelease, stageClaim and stageRemainder are ordered by their use of a quota: the policy caps the sum of max-bytes over
	// a user's backlogs. stageRelease makes the limit changes that keep or lower max-bytes, which leaves the most quota for the
	// next two stages. It also creates queues, before a new subscription can turn a queue's address into a topic.
	stageRelease
	// stageClaim creates subscriptions and makes the limit changes that raise max-bytes, in both cases only if the manifest gives
	// an explicit max-bytes. Such a request fails unless the quota covers the whole amount.
	stageClaim
	// stageRemainder does the same where the manifest gives no max-bytes. Such a request accepts whatever remains of the quota.
	stageRemainder
	// stageEdit changes the addresses, selectors and sharing of subscriptions. The limits are set earlier, so that the edited
	// subscription already has the manifest's limits.
	stageEdit
	// stageConflict fails the plan if a client has created a different subscription with a name that the manifest uses. The
	// failure comes this late so that such a client cannot block the earlier stages, which may even revoke the client's roles.
	// The later stages must not run, because they need the manifest's subscriptions.
	stageConflict
	// stageBrokerRules replaces the rules that connect addresses to external brokers, once the rules' backlogs exist. The
	// replacement is a single commit, because an address whose rule was briefly missing would discard messages.
	stageBrokerRules
	// stagePrune deletes subscriptions, after the replacement subscriptions have begun to store messages.
	stagePrune
	stagePruneAccess
	numStages
)

// concurrentSteps bounds the steps that run at once.
const concurrentSteps = 16

// step is one request to the cluster, with the manifest changes that the request carries out.
type step struct {
	run     func(context.Context) error
	changes []*admin.Change
}

// plan holds the state and the steps of one Apply request.
type plan struct {
	a        *Admin
	caller   *auth.Permissions
	req      *admin.ApplyRequest
	manifest *admin.Manifest

	current admin.PolicyDocument // the policy in force
	slots   meta.Slots
	deleted []*pb.SubscriptionInfo // the subscriptions that can be restored, oldest first

	// The copy of the cluster's state that planning edits.
	access *auth.State
	policy *model.Policy // includes the current broker rules
	subs   []*pb.SubscriptionInfo

	added          []*pb.SubscriptionInfo // the subscriptions and queues that the plan creates
	addedAddresses []string               // the addresses that the plan adds to existing subscriptions
	starts         []plannedStart         // the subscriptions in added that have a start position
	// mayPurge names the deleted subscriptions whose backlogs meta may purge early, because after the plan has run, restoring
	// them would take their user over a cap.
	mayPurge []string
	changes  []*admin.Change
	stages   [numStages][]step
	result   admin.ApplyResult // Apply adds Changes at the end
}

// Apply validates a manifest and, unless the request is a dry run, changes the cluster to match the manifest. If the manifest has
// more than a policy, even a dry run needs an administrator, because the result reveals whether a user's password matches.
func (a *Admin) Apply(ctx context.Context, caller *auth.Permissions, req admin.ApplyRequest) (_ admin.ApplyResult, err error) {
	defer a.translate(ctx, &err)
	select {
	case a.applying <- struct{}{}:
		defer func() { <-a.applying }()
	case <-ctx.Done():
		return admin.ApplyResult{}, admin.Errorf(admin.ErrLimitExceeded, "this node is busy with other manifests; try again")
	}
	// Clone these lists, so that planning does not modify the caller's manifest. For an outbound forwarding rule that names no
	// subscription, planning adds a subscription, and edits the rule to consume from that subscription (splitFeed).
	req.Manifest.BrokerRules = slices.Clone(req.Manifest.BrokerRules)
	req.Manifest.Subscriptions = slices.Clone(req.Manifest.Subscriptions)
	p := &plan{a: a, caller: caller, req: &req, manifest: &req.Manifest}
	if err := p.build(ctx); err != nil {
		return admin.ApplyResult{}, err
	}
	if problems := p.result.Problems; len(problems) > 0 {
		return admin.ApplyResult{
			DryRun: req.DryRun, Error: "the manifest is invalid; nothing was changed", Condition: admin.ErrInvalid.Condition,
			Problems: problems, Changes: []admin.Change{},
		}, nil
	}
	result := &p.result
	result.DryRun = req.DryRun
	result.Plan = p.fingerprint()
	if req.Plan != "" && req.Plan != result.Plan {
		return admin.ApplyResult{}, admin.Errorf(admin.ErrConflict,
			"the cluster has changed since the preview; nothing was changed, so apply again")
	}
	if !req.DryRun {
		if err := p.run(ctx); err != nil {
			a.translate(ctx, &err)
			failure, _ := errors.AsType[*admin.Error](err) // translate returns no other type
			result.Error = failure.Message
			result.Condition = failure.Condition
			if ctx.Err() != nil {
				// Say that the request ran out of time. The error alone would blame a leader, although the manifest may just have
				// too many changes.
				result.Error = "the time for one request has ended: " + result.Error
			}
		} else {
			result.Warnings = append(result.Warnings, p.fetchWarnings(ctx)...)
		}
	}
	result.Changes = make([]admin.Change, len(p.changes))
	for i, c := range p.changes {
		result.Changes[i] = *c
	}
	return *result, nil
}

// build reads the cluster's state, and plans each section. Problems in the sections go into p.result.Problems. An error means
// that planning could not finish.
func (p *plan) build(ctx context.Context) (err error) {
	if err := checkSections(p.manifest); err != nil {
		return err
	}
	reading, cancel := p.a.readContext(ctx)
	defer cancel()
	if p.access, err = readAuth(reading, p.a.cfg.Leaders); err != nil {
		return err
	}
	if p.current, p.slots, err = p.a.policyAndSlots(ctx); err != nil {
		return err
	}
	if p.req.Delete != (admin.ObjectRef{}) {
		return p.planDeletion()
	}
	if p.subs, err = p.a.listAll(ctx, &pb.ListSubscriptionsRequest{Stats: true, AnyOwner: true}); err != nil {
		return err
	}
	if p.deleted, err = p.a.listDeleted(ctx); err != nil {
		return err
	}
	if err := p.planAccess(ctx); err != nil {
		return err
	}
	if err := p.planPolicy(ctx); err != nil {
		return err
	}
	p.planBacklogs()
	p.checkStarts(ctx)
	rules := p.planBrokerRules()
	p.pruneBacklogs(rules)
	p.pruneAccess(rules)
	if len(p.result.Problems) > 0 {
		return nil
	}
	return p.addEffect(ctx, rules)
}

// planDeletion plans a request that deletes one object. No shard is contacted, so a grant can be revoked during an outage.
func (p *plan) planDeletion() error {
	if len(p.manifest.Sections) > 0 {
		return invalidf("delete: the request also has a manifest; send the two separately")
	}
	p.policy = &p.current.Policy
	p.pruneAccess(p.planBrokerRules())
	if len(p.changes) == 0 {
		return admin.Errorf(admin.ErrNotFound, "%.200s %.200q not found; `posthouse export` lists all", p.req.Delete.Kind, p.req.Delete.Name)
	}
	return nil
}

// checkSections refuses a manifest that has objects in a section that m.Sections does not list.
func checkSections(m *admin.Manifest) error {
	for _, name := range m.Sections {
		if !slices.Contains(admin.Sections(), name) {
			return invalidf("sections: %.200q is not one of %s", name, strings.Join(admin.Sections(), ", "))
		}
	}
	for name, objects := range map[string]int{
		admin.SectionDefault:       len(m.Policy.Default.Entries()),
		admin.SectionPolicies:      len(m.Policy.Rules),
		admin.SectionDefaultUser:   len(m.Policy.DefaultUser.Entries()),
		admin.SectionRoles:         len(m.Roles),
		admin.SectionIssuers:       len(m.Issuers),
		admin.SectionUsers:         len(m.Users) + len(m.Policy.Users),
		admin.SectionRouters:       len(m.Routers),
		admin.SectionSubscriptions: len(m.Subscriptions),
		admin.SectionQueues:        len(m.Queues),
		admin.SectionBrokers:       len(m.Brokers),
		admin.SectionBrokerRules:   len(m.BrokerRules),

		admin.SectionRevokedCertificates: len(m.RevokedCertificates),
	} {
		if objects > 0 && !slices.Contains(m.Sections, name) {
			return invalidf("sections: the manifest has %s, but does not name that section; add it", name)
		}
	}
	return nil
}

// addEffect adds to p.result what the plan does to stored messages. It also adds the risks of each rule that takes messages from
// a broker, if the rule is new or changed, or fills a backlog that the plan adds. rules are the broker rules after the plan has
// run.
func (p *plan) addEffect(ctx context.Context, rules []model.BrokerRule) (err error) {
	if p.result.Effect, err = p.a.policyEffect(ctx, &p.current, p.policy, p.subs, p.deleted); err != nil {
		return err
	}
	p.result.Effect.MayPurge = p.mayPurge
	p.result.Effect.DryRun = p.req.DryRun
	p.result.Effect.UnknownUsers = slices.DeleteFunc(p.result.Effect.UnknownUsers, p.userExists)
	subs := slices.Concat(p.subs, p.added)
	for _, rule := range rules {
		getsBacklog := slices.ContainsFunc(p.added, func(s *pb.SubscriptionInfo) bool { return rule.Fills(s.Address) })
		getsBacklog = getsBacklog || slices.ContainsFunc(p.addedAddresses, rule.Fills)
		if takesMessages(&rule) && (getsBacklog || !slices.Contains(p.current.BrokerRules, rule)) {
			change := admin.BrokerRuleChange{BrokerRule: rule, DryRun: p.req.DryRun}
			addRisks(p.policy, subs, &change)
			if text := change.WaitsFor(); text != "" {
				p.warnf("%s", text)
			}
			p.result.BrokerRules = append(p.result.BrokerRules, change)
		}
	}
	return nil
}

// run commits the steps. After a failure, the unfinished changes are marked as Pending.
func (p *plan) run(ctx context.Context) error {
	for _, c := range p.changes {
		c.Pending = c.Action != admin.ActionUnchanged
	}
	// A change stays pending until its last step has run, and the edit of a subscription can have steps in several stages.
	lastStage := map[*admin.Change]int{}
	for i, steps := range p.stages {
		for _, s := range steps {
			for _, c := range s.changes {
				lastStage[c] = i
			}
		}
	}
	for i, steps := range p.stages {
		group, failed := errgroup.WithContext(ctx)
		group.SetLimit(concurrentSteps)
		for _, s := range steps {
			group.Go(func() error {
				// Skip this step if another step has failed. A step that has started is not canceled, so that its outcome is
				// known.
				if err := failed.Err(); err != nil {
					return err
				}
				if err := s.run(ctx); err != nil {
					return err
				}
				for _, c := range s.changes {
					c.Pending = i < lastStage[c]
				}
				return nil
			})
		}
		if err := group.Wait(); err != nil {
			return err
		}
	}
	return nil
}

// fingerprint hashes the plan's changes and the backlogs and histories that would lose messages, so that Apply can detect a
// change since the preview. The message counts are left out, because they vary with the traffic.
func (p *plan) fingerprint() string {
	hash := sha256.New()
	for _, c := range p.changes {
		fmt.Fprintf(hash, "%q %q %q %q %q %q\n", c.Kind, c.Name, c.Owner, c.Action, c.Fields, c.Revokes)
	}
	effect := &p.result.Effect
	for _, s := range effect.Subscriptions {
		if mayLose := s.Drops > 0 || s.Expires || s.Error != ""; mayLose {
			fmt.Fprintf(hash, "backlog %q %q %t\n", s.Name, s.Owner, s.Expires)
		}
	}
	for _, h := range effect.Retention {
		if mayLose := h.Drops > 0 || h.Error != ""; mayLose {
			fmt.Fprintf(hash, "history %q\n", h.Pattern)
		}
	}
	fmt.Fprintf(hash, "deleted %q\n", effect.MayPurge)
	for _, q := range effect.OrphanedQueues {
		fmt.Fprintf(hash, "queue %q\n", q.Address)
	}
	for _, d := range effect.DeadLetters {
		if d.To == "" {
			fmt.Fprintf(hash, "dead letters %q %q\n", d.Name, d.Owner)
		}
	}
	return hex.EncodeToString(hash.Sum(nil)[:8])
}

func (p *plan) has(section string) bool { return slices.Contains(p.manifest.Sections, section) }

func (p *plan) prunes(section string) bool { return p.req.Prune && p.has(section) }

// deletes reports whether the request deletes the given object, which the manifest does not list. That is the case if the
// object's section is pruned, or if req.Delete names the object.
func (p *plan) deletes(section, kind, name string) bool {
	return p.prunes(section) || p.req.Delete == admin.ObjectRef{Kind: kind, Name: name}
}

func (p *plan) warnf(format string, args ...any) {
	p.result.Warnings = append(p.result.Warnings, fmt.Sprintf(format, args...))
}

// manifestLocation locates a problem in the manifest: an entry of a section, or the whole section if index is -1.
type manifestLocation struct {
	section string
	index   int
}

func wholeSection(section string) manifestLocation { return manifestLocation{section, -1} }

// check records err as a problem, and reports whether err is nil.
func (p *plan) check(at manifestLocation, err error) bool {
	if err == nil {
		return true
	}
	message := err.Error()
	if refusal, ok := errors.AsType[*rpc.Error](err); ok {
		message = cmp.Or(refusal.Description, message)
	}
	p.result.Problems = append(p.result.Problems, admin.Problem{Section: at.section, Index: at.index, Message: message})
	return false
}

// nameSet holds the names that a section lists.
type nameSet map[string]bool

// add adds a name to the set, and returns an error if the name is a duplicate.
func (s nameSet) add(name string) error {
	if s[name] {
		return errListedTwice(name)
	}
	s[name] = true
	return nil
}

func errListedTwice(name string) error {
	return fmt.Errorf("%.200q is listed twice; put all its fields in one entry", name)
}

// record adds a change to the plan, given an object's old and new fields. A new object has nil as its old fields, and a deleted
// object has nil as its new fields.
func (p *plan) record(kind, name string, from, to []model.Entry) *admin.Change {
	c := &admin.Change{Kind: kind, Name: name, Action: admin.ActionUnchanged, Fields: diffEntries(from, to)}
	switch {
	case from == nil:
		c.Action = admin.ActionCreated
	case to == nil:
		c.Action = admin.ActionDeleted
	case len(c.Fields) > 0:
		c.Action = admin.ActionChanged
	}
	p.changes = append(p.changes, c)
	return c
}

// schedule adds a step that makes the changes, unless every change is admin.ActionUnchanged.
func (p *plan) schedule(s stage, changes []*admin.Change, run func(context.Context) error) {
	if slices.ContainsFunc(changes, func(c *admin.Change) bool { return c.Action != admin.ActionUnchanged }) {
		p.stages[s] = append(p.stages[s], step{run, slices.Clone(changes)})
	}
}

// diffEntries lists the fields whose texts differ. A missing entry counts as empty.
func diffEntries(from, to []model.Entry) (changes []admin.FieldChange) {
	find := func(field string) *admin.FieldChange {
		i := slices.IndexFunc(changes, func(c admin.FieldChange) bool { return c.Name == field })
		if i < 0 {
			i = len(changes)
			changes = append(changes, admin.FieldChange{Name: field})
		}
		return &changes[i]
	}
	for _, e := range to {
		find(e.Field).To = e.Text
	}
	for _, e := range from {
		find(e.Field).From = e.Text
	}
	return slices.DeleteFunc(changes, func(c admin.FieldChange) bool { return c.From == c.To })
}

func textEntry(field, text string) model.Entry { return model.Entry{Field: field, Text: text} }

func listEntry(field string, values []string) model.Entry {
	if len(values) == 0 {
		return textEntry(field, "")
	}
	quoted := make([]string, len(values))
	for i, v := range values {
		quoted[i] = strconv.Quote(v)
	}
	return textEntry(field, "["+strings.Join(quoted, ", ")+"]")
}

func boolEntry(field string, value bool) model.Entry {
	if !value {
		return textEntry(field, "")
	}
	return textEntry(field, "true")
}
