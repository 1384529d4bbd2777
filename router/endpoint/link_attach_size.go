package endpoint

import (
	"maps"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// attachLocked appends the link's attach to the pending write. It returns false if nothing was appended.
//
// The peer's frame size may be as small as 512 bytes (2.7.1). If the attach does not fit, attachLocked first removes optional
// fields (attachTrimSteps). If the attach is still too large, the link fails with amqp:frame-size-too-small (2.8.15). A link that
// the peer requested is then refused, by an attach without source and target. If even that attach does not fit, the session ends.
func (w *writer) attachLocked(l *link) bool {
	s := l.session
	if w.frameLocked(s.localChannel, &l.local) {
		return true
	}
	a := l.local
	for _, trim := range attachTrimSteps {
		trim(&a)
		if w.frameLocked(s.localChannel, &a) {
			return true
		}
	}
	err := amqp.Errorf(amqp.ErrCondFrameSizeTooSmall, "attach of link %.64q does not fit in %d bytes", l.name, s.conn.limits.maxAttachSize)
	if l.initiated {
		// The peer has not seen this link, so the link can fail locally.
		l.abandonLocked(err)
		s.conn.interruptReaderLocked()
		return false
	}
	a.Source = nil
	a.Target = nil
	a.Coordinator = nil
	a.OtherSource = nil
	a.OtherTarget = nil
	if !w.frameLocked(s.localChannel, &a) {
		s.endLocked(err)
		return false
	}
	l.detachLocked(true, err) // 2.6.3: a refusal is followed by an immediate detach
	return true
}

// attachTrimSteps shrink an attach, least important fields first. The steps never remove addresses, filters or outcomes, because
// the peer would conclude that the omitted setting is not in effect.
var attachTrimSteps = []func(a *amqp.Attach){
	func(a *amqp.Attach) { a.Properties = withoutPosthouseProperties(a.Properties) },
	func(a *amqp.Attach) { a.Properties = nil },
	func(a *amqp.Attach) { a.OfferedCapabilities, a.DesiredCapabilities = nil, nil },
	func(a *amqp.Attach) {
		if a.Source != nil {
			source := *a.Source // copy: the original belongs to the Handler or the peer's attach
			source.Capabilities = nil
			source.DynamicNodeProperties = nil
			a.Source = &source
		}
		if a.Target != nil {
			target := *a.Target
			target.Capabilities = nil
			target.DynamicNodeProperties = nil
			a.Target = &target
		}
	},
}

// posthousePropertyPrefix starts the names of Posthouse's own link properties. These properties are dropped first because the
// same information is available elsewhere.
const posthousePropertyPrefix = "posthouse:"

// withoutPosthouseProperties returns a copy of properties without the keys that start with posthousePropertyPrefix.
func withoutPosthouseProperties(properties map[amqp.Symbol]any) map[amqp.Symbol]any {
	others := maps.Clone(properties)
	maps.DeleteFunc(others, func(k amqp.Symbol, _ any) bool { return strings.HasPrefix(string(k), posthousePropertyPrefix) })
	return others
}
