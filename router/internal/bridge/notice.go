package bridge

import (
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// noticeRetryDelay is how long a notice waits after the target has refused one.
const noticeRetryDelay = 3 * time.Second

// notifier tells the target of the source's drops without waiting for a message; see "Notices" in DESIGN.md. It sends one
// notice at a time, and is the Cookie of that delivery. relay.mu guards it. The zero value has nothing to send.
type notifier struct {
	latest   *model.Stamp // nil until the source has reported its state
	isDue    bool         // the target may lack the drops of latest
	inFlight bool
	retryAt  time.Time
}

// update takes the source's latest notice. The first is due even without drops, because the backlog may be a new one.
func (n *notifier) update(stamp model.Stamp) {
	stamp.Drops.Upstream = 0 // they might return to where they happened; see forwarder.edit
	if n.latest == nil || n.latest.Drops != stamp.Drops {
		n.isDue = true
	}
	n.latest = &stamp
}

// send sends a notice if one is due.
func (n *notifier) send(target *endpoint.Sender, spec *model.Bridge, b *endpoint.Batch) {
	if !n.isDue || n.inFlight || time.Now().Before(n.retryAt) {
		return
	}
	// These are all names that the operator gives, so they are the same after the site is installed again.
	backlog := strings.Join([]string{spec.Broker.Site, spec.Rule.Broker, spec.Rule.Owner, spec.Rule.Backlog()}, "\n")
	notice := amqp.Message{DeliveryAnnotations: amqp.Map{
		{Key: wire.AnnotationStamp, Value: n.latest.Append(nil)},
		{Key: wire.AnnotationBacklog, Value: backlog},
	}}
	if _, err := target.Send(&endpoint.Outgoing{Tail: notice.Append(nil), Cookie: n}, b); err != nil {
		return // it stays due until the link has credit, or the next relay sends its own
	}
	n.isDue = false
	n.inFlight = true
}

// completed handles the target's outcome of a notice.
func (n *notifier) completed(state amqp.DeliveryState) {
	n.inFlight = false
	if _, accepted := state.(amqp.Accepted); !accepted {
		n.isDue = true
		n.retryAt = time.Now().Add(noticeRetryDelay)
	}
}

// sourceReported takes the properties of the source's attach response or flow.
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
