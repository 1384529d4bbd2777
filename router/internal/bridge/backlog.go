package bridge

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// A forwarding rule moves messages between two Posthouse clusters: the site, which has the rule, and the hub. With the mode out,
// the site sends, and with the mode in, the hub sends. Until they are forwarded, the messages wait in a durable subscription at
// the sending cluster, called the rule's backlog.

// requestedLimits returns the limits that a forwarding rule requests for its backlog. Unless the rule says otherwise, the backlog
// keeps no dropped messages. By default it also never expires, whatever the policy's default for expires-after, because the
// backlog must outlast any outage.
func requestedLimits(rule *model.BrokerRule) model.Limits {
	return rule.Limits.Or(model.Limits{ExpiresAfterMS: model.Unlimited, KeepDroppedMS: model.Off, LastValue: model.Off})
}

// backlogNotes holds warnings for the operator: that a forwarding rule's backlog was recreated, was taken over by another site
// with the same name, or lacks the requested limits. Unlike Status.LastError, a note is not overwritten by later failures.
// backlogNotes is safe for concurrent use.
type backlogNotes struct {
	mu     sync.Mutex
	id     uint64   // the subscription's ID at the last attach, or 0
	origin string   // the note about the backlog's latest creation or takeover, or ""
	notes  []string // replaced, never modified, because list shares it
}

func (b *backlogNotes) list() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.notes
}

// attached updates the notes from the properties of the sending cluster's attach response, and returns the notes that are new.
func (b *backlogNotes) attached(rule *model.BrokerRule, response map[amqp.Symbol]any, now time.Time) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	id, _ := response[wire.PropForwardBacklog].(uint64)
	created, _ := response[wire.PropForwardCreated].(bool)
	when := now.UTC().Format(time.RFC3339)
	encoded, _ := response[wire.PropForwardNotice].([]byte)
	notice, err := model.ParseStamp(encoded)
	hasTakenOver := err == nil && notice.Takeover == notice.Link
	// The backlog was lost and recreated if its ID has changed. With the mode out, the backlog exists from the start, so having
	// to create it here also means that it was lost. With the mode in, a new rule's first attach normally creates the backlog.
	isReplaced := (b.id != 0 && b.id != id) || (created && rule.Mode == model.BrokerOut)
	switch {
	case hasTakenOver && rule.Mode == model.BrokerIn:
		b.origin = fmt.Sprintf("another cluster took messages from the backlog %s before %s; unless this site replaces that one, "+
			"two sites have one name: delete the rule, and give the broker another `site` in the manifest", rule.Backlog(), when)
	case isReplaced:
		b.origin = fmt.Sprintf("the backlog was removed or has expired, so messages from before %s may be lost", when)
	}
	b.id = id

	known := b.notes
	b.notes = limitNotes(requestedLimits(rule), response)
	if b.origin != "" {
		b.notes = append(b.notes, b.origin)
	}
	return slices.DeleteFunc(slices.Clone(b.notes), func(note string) bool { return slices.Contains(known, note) })
}

// withSiteAdvice rewrites the error that a hub returns when the backlog exists with another pattern. The hub advises removing the
// backlog, which is unsafe because the backlog may belong to another site.
func withSiteAdvice(err *amqp.Error) *amqp.Error {
	problem, _, found := strings.Cut(err.Description, "; correct the address, use another name, or remove the subscription first")
	if !found {
		return err
	}
	return amqp.Errorf(err.Condition, "%s; if another site has this site's name, delete the rule and give the broker "+
		"another `site` in the manifest, and otherwise give the rule a new name", problem)
}

// limitNotes describes the requested limits that an attach response does not grant.
func limitNotes(requested model.Limits, response map[amqp.Symbol]any) (notes []string) {
	const format = "the backlog has %s %.20s instead of %s; see the policy and `posthouse subscription show` at the sending side"
	for _, limit := range model.LimitFields() {
		granted, isBounded := response[amqp.Symbol("posthouse:"+limit.Name)].(uint64)
		if isBounded && granted < *limit.At(&requested) {
			notes = append(notes, fmt.Sprintf(format, limit.Name, limit.Unit.FormatLimit(granted), limit.Get(&requested)))
		}
	}
	granted, _ := response["posthouse:overflow"].(string)
	if requested.Overflow != model.OverflowUnset && granted != requested.Overflow.String() {
		notes = append(notes, fmt.Sprintf(format, "overflow", granted, requested.Overflow))
	}
	return notes
}
