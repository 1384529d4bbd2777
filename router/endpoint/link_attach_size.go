package endpoint

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// attachLocked appends the link's attach. 2.7.1: a peer may take no more than 512 bytes. What an attach says beyond what makes a link is
// left out then, the least missed first. If it is still too large the link is refused for it, and only if not even that can be said the
// session ends (2.8.15 frame-size-too-small). It returns false if no attach went out.
func (w *writer) attachLocked(l *link) bool {
	s := l.session
	if w.frameLocked(s.local, &l.local) {
		return true
	}
	a := l.local
	for _, less := range lessOfAttach {
		less(&a)
		if w.frameLocked(s.local, &a) {
			return true
		}
	}
	if w.lessUnsettledLocked(l, &a) {
		return true
	}
	err := amqp.Errorf(amqp.ErrCondFrameSizeTooSmall, "attach of link %.64q does not fit in %d bytes", l.name, s.conn.attachMax)
	if l.initiated {
		// The peer has not heard of it, and need not.
		l.vanishLocked(err)
		s.conn.pokeLocked()
		return false
	}
	a.Source, a.Target, a.Coordinator, a.OtherSource, a.OtherTarget = nil, nil, nil, nil, nil
	a.Unsettled = nil
	if !w.frameLocked(s.local, &a) {
		s.endLocked(err)
		return false
	}
	l.detachLocked(true, err) // 2.6.3: at once
	return true
}

// lessOfAttach are the steps in which an attach becomes smaller. What the termini are stays: an address, a filter or an outcome that is in
// force and not told would be believed not to be there.
var lessOfAttach = []func(a *amqp.Attach){
	func(a *amqp.Attach) { a.Properties = foreign(a.Properties) },
	func(a *amqp.Attach) { a.Properties = nil },
	func(a *amqp.Attach) { a.OfferedCapabilities, a.DesiredCapabilities = nil, nil },
	func(a *amqp.Attach) {
		if a.Source != nil {
			source := *a.Source // the handler's, or the peer's
			source.Capabilities, source.DynamicNodeProperties = nil, nil
			a.Source = &source
		}
		if a.Target != nil {
			target := *a.Target
			target.Capabilities, target.DynamicNodeProperties = nil, nil
			a.Target = &target
		}
	},
}

// ourProperties begin the names of properties that are Posthouse's own: what they tell can be asked for elsewhere too.
const ourProperties = "posthouse:"

// foreign are the properties that are not our own.
func foreign(properties map[amqp.Symbol]any) map[amqp.Symbol]any {
	var rest map[amqp.Symbol]any
	for k, v := range properties {
		if !strings.HasPrefix(string(k), ourProperties) {
			if rest == nil {
				rest = make(map[amqp.Symbol]any)
			}
			rest[k] = v
		}
	}
	return rest
}
