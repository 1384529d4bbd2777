package bridge

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// forwarder is the part of a relay that is specific to a forwarding rule, which connects two Posthouse clusters; see DESIGN.md.
// The site is this cluster, which runs the rule, and the hub is the cluster that the site connects to. Depending on the
// direction, either one is the source of the messages, and the other is the target.
//
// The source attaches a stamp (model.Stamp) with a sequence number to each message, so that the target can store the message once
// and in order. Each reconnection creates a new relay, and thus a new forwarder.
type forwarder struct {
	spec           *model.Bridge
	installation   uint64 // Identifies this installation of the site, and changes when the site is reinstalled; see wire.PropForward.
	source, target side   // fixed once the hub's open frame has arrived

	// alias is a random suffix for the source's name, so that the target treats the source as new. It is empty unless an earlier
	// relay found the source reusing message numbers.
	alias string
	// relay.mu guards the following fields.
	chains chains
	// The latest values in the source's stamps. The generation increases with each seek and recovery. All messages with numbers
	// up to floor have left the source's backlog.
	generation, floor uint64
	diverged          bool // The source reuses message numbers that the target has already seen; see decideStale.
}

// side is one of the two clusters.
type side struct {
	cluster string // The cluster's ID in wire.AnnotationVia, which lists the clusters that a message has left.
	prefix  string // of the rule's addresses in this cluster
	pattern string // includes the prefix
}

func newForwarder(spec *model.Bridge, formation, alias string) *forwarder {
	site := side{cluster: shortHash(formation), pattern: spec.Rule.Address}
	hub := side{prefix: spec.Rule.Prefix, pattern: spec.Rule.BrokerAddress}
	f := &forwarder{spec: spec, alias: alias, source: site, target: hub, chains: chains{}}
	digest := wire.DigestOf(formation)
	f.installation = binary.BigEndian.Uint64(digest[:]) | 1
	if spec.Direction == model.BrokerIn {
		f.source = hub
		f.target = site
	}
	return f
}

func shortHash(s string) string {
	digest := wire.DigestOf(s)
	return hex.EncodeToString(digest[:8])
}

var errNoHub = errors.New("this is not a member or interior router of a running Posthouse cluster, so it cannot forward; " +
	"correct the broker's `urls` in the manifest, or use a rule without `forward` for another broker")

// hubOpened checks the hub's open frame, and records the identity of the hub's cluster.
func (f *forwarder) hubOpened(open *amqp.Open) error {
	formation, _ := open.Properties[wire.PropFormation].(string)
	if formation == "" || !slices.Contains(open.OfferedCapabilities, wire.CapabilityForward) {
		return errNoHub
	}
	if _, err := wire.Negotiate(open); err != nil {
		return fmt.Errorf("this site and its hub are incompatible: %w", err)
	}
	if f.spec.Direction == model.BrokerIn {
		f.source.cluster = shortHash(formation)
	} else {
		f.target.cluster = shortHash(formation)
	}
	return nil
}

// attach completes the attach of the link to the target, or of the link from the source.
func (f *forwarder) attach(a amqp.Attach, toTarget bool) amqp.Attach {
	rule := &f.spec.Rule
	if toTarget {
		a.Properties = map[amqp.Symbol]any{
			// The target keeps track of the forwarded messages by source name. The name includes the source cluster, because the
			// broker's URL may later point to another hub that uses the same subscription IDs.
			wire.PropForwardSource:          f.spec.Broker.ID + " " + f.source.cluster + f.alias,
			wire.PropForwardPattern:         f.target.pattern,
			wire.PropForwardReverseBacklogs: strings.Join(f.spec.ReverseBacklogs, "\n"),
		}
		return a
	}
	a.Source.Address = f.source.pattern
	if f.spec.Direction == model.BrokerIn && strings.HasPrefix(a.Source.Address, "/") {
		a.Source.Address = "/" + a.Source.Address // the hub strips one leading slash
	}
	if rule.Selector != "" {
		a.Source.Filter = selectorFilter(rule.Selector)
	}
	a.Properties = map[amqp.Symbol]any{wire.PropSubscription: rule.Backlog(), wire.PropForward: f.installation}
	limits := requestedLimits(rule)
	for _, limit := range model.LimitFields() {
		if value := limit.Get(&limits); value != "" {
			a.Properties[amqp.Symbol("posthouse:"+limit.Name)] = value
		}
	}
	if rule.Limits.Overflow != 0 {
		a.Properties["posthouse:overflow"] = rule.Limits.Overflow.String()
	}
	return a
}

// edit prepares a message for the target, as trace.forward does for other rules. It fills in m, and returns the bytes to send: a
// new head (the header and annotations), followed by the unchanged tail. The result is echo if the target cluster has already had
// the message, and an error if the message cannot be sent.
func (f *forwarder) edit(m *message, payload []byte, format uint32) (head, tail []byte, _ loop, _ *amqp.Error) {
	m.address = f.target.pattern // until the message's own address is known
	var s amqp.Sections
	if format != wire.FormatAMQP || content.ScanHead(&s, payload) != nil {
		return nil, nil, notLooped, amqp.Errorf(amqp.ErrCondDecodeError, "the message is not in the standard format (message-format %#x)", format)
	}
	address := f.source.pattern
	if model.IsPattern(address) {
		address = annotationText(&s, wire.AnnotationAddress)
	}
	bare, hasPrefix := strings.CutPrefix(address, f.source.prefix)
	stamp, err := wire.ReadStamp(&s)
	// The bridge has all permissions at its own router, so it must check the address that a hub supplies.
	if err != nil || stamp.IsNotice() || !hasPrefix || !model.Subscribes(f.spec.Rule.Address, bare) {
		return nil, nil, notLooped, amqp.Errorf(amqp.ErrCondNotAllowed, "a message of %.200q has no stamp, or is outside the pattern", address)
	}
	m.address = f.target.prefix + bare
	m.stamp = stamp

	via := visitedClusters(&s, address)
	if slices.Contains(via, f.target.cluster) {
		return nil, nil, echo, nil
	}
	stamp.After = f.chains.add(m)
	if len(via) == 0 {
		// Drops.Upstream counts the messages that were dropped by clusters that forward to the source. This message was published
		// at the source, so the echo check above does not keep it from going to one of those clusters. Clear the count, so that
		// no cluster is told about its own drops.
		stamp.Drops.Upstream = 0
	}
	via = slices.Concat([]string{shortHash(m.address)}, via, []string{f.source.cluster})
	edit := amqp.Edit{
		DropDeliveryAnnotations: true,
		DeliveryAnnotations:     []amqp.Change{amqp.Set(wire.AnnotationStamp, stamp.Append(nil)), amqp.Set(wire.AnnotationAddress, m.address)},
		// Remove the reserved annotations, as the target would anyway, and the delay, which must not apply twice.
		MessageAnnotations: append(
			slices.DeleteFunc(wire.RemoveReserved(&s), func(c amqp.Change) bool { return c.Key == wire.AnnotationVia }),
			amqp.Remove(amqp.AnnotationDeliveryDelay), amqp.Remove(amqp.AnnotationDeliveryTime),
			amqp.Set(wire.AnnotationVia, strings.Join(via, " "))),
	}
	if head, err = edit.AppendHead(nil, &s); err != nil {
		return nil, nil, notLooped, amqp.Errorf(amqp.ErrCondDecodeError, "malformed message: %v", err)
	}
	m.fullSize = stamp.Size + uint64(len(head))
	return head, s.Tail(), notLooped, nil
}

// visitedClusters returns the clusters that a message has passed through, from wire.AnnotationVia. The annotation starts with a
// hash of the address that the message was forwarded to. If the message now has another address, as a dead letter does, the
// message counts as new and the result is nil.
func visitedClusters(s *amqp.Sections, address string) []string {
	entries := strings.Fields(annotationText(s, wire.AnnotationVia))
	if len(entries) == 0 || entries[0] != shortHash(address) {
		return nil
	}
	return entries[1:]
}

// observe records the source's latest generation and floor. f may be nil.
func (f *forwarder) observe(stamp *model.Stamp) {
	switch {
	case f == nil:
	case stamp.Generation > f.generation:
		f.generation = stamp.Generation
		f.floor = stamp.Floor
	case stamp.Generation == f.generation:
		f.floor = max(f.floor, stamp.Floor)
	}
}

// hasDiverged reports whether the relay must end, so that the next relay can use a new alias. f may be nil.
func (f *forwarder) hasDiverged() bool { return f != nil && f.diverged }

// decideStale returns the decision for a message that the target has refused as stale (older than what the target has already
// seen). That is harmless if the message has left the source's backlog. If the message is still in the backlog, the source must
// be reusing message numbers, so decideStale sets f.diverged.
func (f *forwarder) decideStale(stamp *model.Stamp) decision {
	if stamp.Generation < f.generation || stamp.Number <= f.floor {
		// The message has left the source's backlog, and the target has learned that from a later stamp.
		return decision{outcome: amqp.Released{}}
	}
	f.diverged = true
	return decision{outcome: amqp.Released{}, problem: "the sending side repeats message numbers, so its data directory was probably " +
		"rolled back or cloned; its backlog is forwarded as a new one, and some messages may arrive twice"}
}

func (f *forwarder) decide(m *message, state amqp.DeliveryState) decision {
	address := m.address
	reason := "the other side " + describe(state)
	if rejection, _ := state.(amqp.Rejected); rejection.Error != nil {
		reason = rejection.Error.Description
		switch code := rejection.Error.Info["reason"]; {
		case isRejectedPermanently(rejection.Error):
			return decision{outcome: state, problem: fmt.Sprintf("a message to %q cannot be forwarded, and is rejected: %s", address, reason)}
		case code == model.ReasonOutOfOrder.String():
			// An earlier message was refused, and that refusal has already reported the cause.
			return decision{outcome: amqp.Released{}}
		case code == model.ReasonStale.String():
			return f.decideStale(&m.stamp)
		case code == model.ReasonUnwanted.String():
			reason = fmt.Sprintf("no queue or durable subscription overlaps %q; add one at the receiving side with "+
				"`posthouse subscription create`", f.target.pattern)
		}
	}
	return decision{outcome: amqp.Released{}, pause: true, problem: fmt.Sprintf("the rule waits at a message to %q: %s", address, reason)}
}

// isRejectedPermanently reports whether the target's rejection concerns a single message or address, and a retry would not help.
func isRejectedPermanently(err *amqp.Error) bool {
	isBadAddress := err.Condition == amqp.ErrCondNotAllowed || err.Condition == amqp.ErrCondResourceDeleted
	return isPermanent(err) || isBadAddress || isSubscribersRejection(err)
}
