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

// notifier tells the target of a forwarding rule how many messages the source has dropped, even when no message is being
// forwarded. The report is a notice: a stamp (the metadata of a forwarded message) without a message. See "Notices" in DESIGN.md.
//
// At most one notice is in flight, and the notifier is the Cookie of that delivery. relay.mu guards the notifier. The zero value
// has nothing to send.
type notifier struct {
	latest   *model.Stamp // nil until the source has reported its state
	isDue    bool         // the target may not know latest.Drops yet
	inFlight bool
	retryAt  time.Time
}

// update records the source's latest notice. The first notice is due even without drops, because the backlog may be new.
func (n *notifier) update(stamp model.Stamp) {
	// Report only the source's own drops. The drops of earlier clusters could be reported back to the cluster that dropped the
	// messages; see forwarder.edit.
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
	// Identify the backlog to the target only by names that the operator has chosen, so that its identity stays the same when the
	// site is reinstalled.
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
