package bridge

import (
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// noticeRetryDelay is how long to wait after the target has refused a notice.
const noticeRetryDelay = 3 * time.Second

// notifier reports dropped messages for a forwarding rule, which sends the backlog of a subscription in one cluster (the source)
// to another cluster (the target). Each forwarded message carries the source's drop totals in its metadata, the stamp. So that
// the target also learns of drops while no message flows, the notifier sends a notice: a stamp without a message. See "Notices"
// in DESIGN.md.
//
// At most one notice is in flight, and the notifier is the Cookie of that delivery. relay.mu guards the notifier. The zero value
// has nothing to send.
type notifier struct {
	latest   *model.Stamp // nil until the source has reported its state
	isDue    bool         // the target may not know latest.Drops yet
	inFlight bool
	retryAt  time.Time
}

// update records the source's latest notice. The first notice is due even without drops, because the target uses it to detect
// that the source's subscription was replaced.
func (n *notifier) update(stamp model.Stamp) {
	// Report only the source's own drops. Drops.Upstream counts the drops of clusters that forward to the source. The target may
	// be one of those clusters, and must not be told about its own drops; see forwarder.edit.
	stamp.Drops.Upstream = 0
	if n.latest == nil || n.latest.Drops != stamp.Drops {
		n.isDue = true
	}
	n.latest = &stamp
}

func (n *notifier) send(target *endpoint.Sender, spec *model.Bridge, b *endpoint.Batch) {
	if !n.isDue || n.inFlight || time.Now().Before(n.retryAt) {
		return
	}
	// Identify the backlog to the target only by names that the operator has chosen, so that the target still recognizes the
	// backlog after the source cluster is reinstalled.
	backlog := strings.Join([]string{spec.Broker.Site, spec.Rule.Broker, spec.Rule.Owner, spec.Rule.Backlog()}, "\n")
	notice := amqp.Message{DeliveryAnnotations: amqp.Map{
		{Key: wire.AnnotationStamp, Value: n.latest.Append(nil)},
		{Key: wire.AnnotationBacklog, Value: backlog},
	}}
	if _, err := target.Send(&endpoint.Outgoing{Tail: notice.Append(nil), Cookie: n}, b); err != nil {
		return // retried when the link has credit, or by the next relay
	}
	n.isDue = false
	n.inFlight = true
}

func (n *notifier) completed(state amqp.DeliveryState) {
	n.inFlight = false
	if _, accepted := state.(amqp.Accepted); !accepted {
		n.isDue = true
		n.retryAt = time.Now().Add(noticeRetryDelay)
	}
}

// sourceReported takes the properties of the source's attach response or flow frame. If they contain a notice, sourceReported
// passes it to the notifier.
func (r *relay) sourceReported(properties map[amqp.Symbol]any, b *endpoint.Batch) {
	encoded, hasNotice := properties[wire.PropForwardNotice].([]byte)
	if r.forwarder == nil || !hasNotice {
		return
	}
	stamp, err := model.ParseStamp(encoded)
	if err != nil || !stamp.IsNotice() {
		r.stats.recordError(causeRefused, "the sending side's report of its drops is malformed; check that both sides run the same version")
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.forwarder.observe(&stamp)
	r.notifier.update(stamp)
	r.advanceLocked(b)
}
