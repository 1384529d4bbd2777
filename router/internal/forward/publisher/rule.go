package publisher

import (
	"cmp"
	"errors"
	"slices"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// ruleLink is the extra state of a link on which a forwarding rule publishes. A forwarding rule moves messages from another
// Posthouse cluster, the source cluster, into this one. The rule consumes a subscription there, which is called the rule's
// backlog, and publishes the messages here on an anonymous link (a link without a target address).
//
// Each message names its address and its origin (model.Origin), from which the store detects duplicates. The rule also sends
// notices: messages that only report the backlog's state, such as how many messages the backlog has dropped.
//
// The connection's reader goroutine owns the state. router/internal/bridge/DESIGN.md describes the protocol.
type ruleLink struct {
	// A digest of the source cluster's name and the link's user, which goes into each message's origin. The user is included so
	// that no other user can make the rule's messages look like duplicates.
	cluster [16]byte
	// A digest of the user alone, from which relayNotice derives the identity of the rule's backlog. The cluster is left out, so
	// that the identity stays the same if the source cluster is replaced.
	user            [16]byte
	pattern         string
	permitted       []string // the parts of pattern that the user may forward to (model.Origin.Patterns)
	reverseBacklogs []string

	// source is the model.Origin.Source of the last message, which is a hash of ruleLink.cluster and subscription, the ID of the
	// rule's subscription in the source cluster. ruleLink.read computes the hash again only if that ID changes.
	subscription uint64
	source       model.Digest

	// watches has one function for each pattern in permitted. The function reports whether a queue or durable subscription in
	// this cluster overlaps that pattern; see watchSubscriptions. Guarded by Publisher.mu.
	watches []func() bool
}

// These limits bound the list of reverse backlogs. A reverse backlog is a subscription in this cluster from which another rule
// forwards to the source cluster. It must skip this rule's messages, which would otherwise go back to where they came from. The
// list must be small, because it goes to the store with every message.
const (
	maxReverseBacklogs      = 32
	maxReverseBacklogsBytes = 2 << 10
)

var errNotStored = &amqp.Error{
	Condition: amqp.ErrCondNotFound, Description: "no queue or durable subscription overlaps the rule's pattern",
	Info: map[amqp.Symbol]any{"reason": model.ReasonUnwanted.String()},
}

// SenderOf returns the sender of a client's link: a forwarding rule if the link's properties say so, and otherwise an ordinary client.
func (mgr *Manager) SenderOf(l *endpoint.Receiver, target *amqp.Target) (Sender, *amqp.Error) {
	properties := l.Remote().Properties
	if properties[wire.PropForwardSource] == nil && properties[wire.PropForwardPattern] == nil &&
		properties[wire.PropForwardReverseBacklogs] == nil {
		return Sender{}, nil
	}
	cluster, _ := properties[wire.PropForwardSource].(string)
	pattern, _ := properties[wire.PropForwardPattern].(string)
	reverseBacklogs, _ := properties[wire.PropForwardReverseBacklogs].(string)
	_, patternErr := model.ParsePattern(pattern)
	switch {
	case mgr.uplink != nil:
		return Sender{}, amqp.Errorf(amqp.ErrCondNotImplemented, "an edge router takes no forwarded messages; connect to a member of its cluster")
	case cluster == "" || target.Address != "" || target.Dynamic:
		return Sender{}, amqp.Errorf(amqp.ErrCondInvalidField, "link property %s: must be a name, on an anonymous link", wire.PropForwardSource)
	case patternErr != nil:
		return Sender{}, amqp.Errorf(amqp.ErrCondInvalidField, "link property %s: %v", wire.PropForwardPattern, patternErr)
	case strings.Count(reverseBacklogs, "\n") >= maxReverseBacklogs:
		return Sender{}, amqp.Errorf(amqp.ErrCondInvalidField, "link property %s: has more than %d names; "+
			"forward the pattern back with fewer rules", wire.PropForwardReverseBacklogs, maxReverseBacklogs)
	case len(reverseBacklogs) > maxReverseBacklogsBytes:
		return Sender{}, amqp.Errorf(amqp.ErrCondInvalidField, "link property %s: has %d bytes, but at most %d are allowed; "+
			"forward the pattern back with fewer rules", wire.PropForwardReverseBacklogs, len(reverseBacklogs), maxReverseBacklogsBytes)
	}
	names := strings.FieldsFunc(reverseBacklogs, func(c rune) bool { return c == '\n' })
	return ruleSender(&ruleLink{
		cluster: *mgr.producerDigest(l.Conn(), "cluster", cluster), user: *mgr.producerDigest(l.Conn(), "backlog", ""),
		pattern: pattern, reverseBacklogs: names,
	}), nil
}

// setPermissions computes l.permitted. The store applies the rule's drop reports only to these patterns, so that the user cannot
// report drops on addresses that the user may not forward to (G13).
func (l *ruleLink) setPermissions(permissions *auth.Permissions) {
	l.permitted = narrow(narrow([]string{l.pattern}, permissions, auth.Send), permissions, auth.Forward)
}

// watchSubscriptions sets l.watches, and must be called after setPermissions. The rule's messages are refused until a queue or
// durable subscription overlaps a watched pattern (ruleLink.refusal). Only the patterns in l.permitted are watched, so that a
// subscription that the rule may not send to does not count.
func (l *ruleLink) watchSubscriptions(st store.Store) {
	l.watches = nil
	for _, pattern := range l.permitted {
		l.watches = append(l.watches, st.WatchPattern(pattern, l.reverseBacklogs))
	}
}

func (l *ruleLink) isSubscribed() bool {
	return slices.ContainsFunc(l.watches, func(overlaps func() bool) bool { return overlaps() })
}

// narrow returns the parts of the patterns on which action is permitted.
func narrow(patterns []string, permissions *auth.Permissions, action auth.Action) (narrowed []string) {
	for _, pattern := range patterns {
		if permissions.Check(action, pattern) == nil {
			narrowed = append(narrowed, pattern)
			continue
		}
		for _, permitted := range permissions.Patterns(action) {
			if part, ok := model.Intersect(permitted, pattern); ok {
				narrowed = append(narrowed, part)
			}
		}
	}
	slices.Sort(narrowed)
	return slices.Compact(narrowed)
}

// refusal returns an error if a message must stay in the source cluster's backlog for now. a is the store's decision on how to
// handle publishes to the message's address. If refusal returns nil, the message is treated like any other publish.
func (l *ruleLink) refusal(a *store.Admission) *amqp.Error {
	isDirect := a.Kind == store.Direct
	isRemovedQueue := a.Kind == store.Reject && a.Err.Condition == amqp.ErrCondResourceDeleted
	switch {
	case isDirect && a.Partitioned:
		// This router is cut off from the cluster, so the address may have a subscription that the router does not know of.
		// Delivering the message without storing it would lose the message for that subscription.
		return a.Err
	case (isDirect || a.Kind == store.Durable || isRemovedQueue) && !l.isSubscribed():
		return errNotStored
	}
	return nil
}

// read scans a forwarded message into s, sets m.origin, and returns the message's address.
func (l *ruleLink) read(m *message, s *amqp.Sections) (address string, _ error) {
	if m.posting != nil {
		return "", errors.New("a forwarded message cannot be part of a transaction")
	}
	m.Content.MarkForwarded(m.user)
	if err := m.Scan(s); err != nil {
		return "", err
	}
	stamp, err := wire.ReadStamp(s)
	if err != nil {
		return "", err
	}
	if stamp.Subscription != l.subscription || l.source == (model.Digest{}) {
		l.subscription = stamp.Subscription
		l.source = model.Digest(wire.DigestOf(string(l.cluster[:]), strconv.FormatUint(stamp.Subscription, 10)))
	}
	m.origin = &model.Origin{Stamp: stamp, Source: l.source, Patterns: l.permitted, ReverseBacklogs: l.reverseBacklogs}
	value, err := s.DeliveryAnnotation(wire.AnnotationAddress)
	text, _ := value.Text()
	return string(text), err
}

// relayForwarded checks and routes a validated message of a forwarding rule.
func (p *Publisher) relayForwarded(m *message, b *endpoint.Batch) {
	var s amqp.Sections
	address, err := p.sender.rule.read(m, &s)
	p.calls.Published(m.CallPart)
	if err != nil {
		m.rejectMalformed(err, b)
		return
	}
	if m.origin.IsNotice() {
		p.relayNotice(m, &s, b)
		return
	}
	if invalid := cmp.Or(naming.CheckPublishable(address), naming.CheckAddress(address)); invalid != nil {
		// amqp:not-allowed tells the rule that a retry would not help.
		m.Refuse(delivery.Rejected, amqp.Errorf(amqp.ErrCondNotAllowed, "%s", invalid.Description), b)
		return
	}
	if err := p.access.permissions.CheckForwarded(address, &s); err != nil {
		p.deny(m, err, b)
		return
	}
	m.noCreate = true
	p.relayTo(address, m, &s, b)
}

// copiesAwaitStore reports whether non-durable subscribers get the message only after the store's result. A forwarding rule
// resends a refused message, so subscribers would otherwise get a copy of every attempt (G5). A stream (a large message that is
// passed on while it still arrives) is exempt, because its bytes are not kept until the store's result.
func (m *message) copiesAwaitStore() bool { return m.origin != nil && !m.IsStream() }

// distributeStored gives subscribers their copies of a message that is about to be stored. If the copies must wait for the
// store's result, distributeStored only increments r.awaitingStore, and distributeAfter makes the copies later.
func (r *route) distributeStored(m *message, b *endpoint.Batch) {
	if m.copiesAwaitStore() {
		r.awaitingStore.Add(1)
	} else {
		r.distribute(m, b)
	}
}

// distributeAfter is called with the store's result for a message whose copies distributeStored has deferred. Subscribers get no
// copies if the result is Rejected or Unknown. After the route's last such message, distributeAfter has the blocked messages
// retried, because some may be waiting in order not to overtake the deferred copies (G3).
func (r *route) distributeAfter(m *message, result store.Result) {
	if result.Kind == store.Rejected || result.Kind == store.Unknown {
		m.plan = copyNever
	}
	r.distribute(m, nil)
	if r.awaitingStore.Add(-1) == 0 {
		r.p.manager.AdmissionChanged()
	}
}

// relayNotice passes a notice to the store. A notice only reports the state of the rule's subscription, such as drops. It has no
// address, and no subscriber gets a copy.
func (p *Publisher) relayNotice(m *message, s *amqp.Sections, b *endpoint.Batch) {
	l := p.sender.rule
	value, err := s.DeliveryAnnotation(wire.AnnotationBacklog)
	name, isText := value.Text()
	p.mu.Lock()
	isSubscribed := l.isSubscribed()
	p.mu.Unlock()
	switch {
	case err != nil || !isText || m.IsStream():
		m.rejectMalformed(errors.New("a notice must name its backlog, and needs no body"), b)
	case len(l.permitted) == 0:
		m.Refuse(delivery.Rejected, amqp.Errorf(amqp.ErrCondUnauthorizedAccess,
			"the user may forward to no address of %q; give it the permissions send and forward", l.pattern), b)
	case !isSubscribed:
		// No subscription could record the report yet. Release the notice, which makes the rule resend it, so that the first
		// subscription to be created gets the report.
		m.Refuse(delivery.Released, nil, b)
	default:
		origin := m.origin
		origin.Backlog = model.Digest(wire.DigestOf(string(l.user[:]), l.pattern, string(name)))
		p.manager.store.Publish(store.Publish{Origin: origin, Client: m.client, User: m.user, Receipt: noticeReceipt{m}})
	}
}

// noticeReceipt settles a notice with the store's result. A notice that is not known to be committed is simply released, and the
// link stays attached: notices are idempotent, so the rule can safely resend them.
type noticeReceipt struct{ notice *message }

func (r noticeReceipt) Done(result store.Result) {
	if result.Kind == store.Committed {
		r.notice.Refuse(delivery.Accepted, nil, nil)
	} else {
		r.notice.Refuse(delivery.Released, nil, nil)
	}
}
