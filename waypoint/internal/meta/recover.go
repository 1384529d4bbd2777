package meta

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A recovery forms a new cluster from surviving replicas. Each subscription is stored in two Raft groups: meta has its record
// (name and settings), and a shard has its cursor (position and backlog). The surviving replicas of these groups may be from
// different points in time, so a shard may have a cursor for a subscription that meta's replica never saw. This file makes the
// two agree again. There is no way to tell which side is ahead, so every disagreement is resolved in favor of stored messages:
//
//   - A cursor without a record gets a record, unless meta's policy or a newer subscription rules that out.
//   - A record without a cursor gets an empty cursor.
//   - A cursor takes its settings from the record. If the record's limits would drop part of the backlog, the limits are raised
//     first.
//   - Edits have versions, so the later address and selector win. A subscription is shared if either side says so.

// Recovery describes a recovery or restore to Machine.Recover.
type Recovery struct {
	ID      uint64              // marks this recovery in the log; see pb.ShardRecover
	Seed    Seed                // the initial policy and shards, used only if meta has not been seeded
	Cursors map[uint32][]Cursor // by shard
	// Consistent means that all groups were captured at the same instant, as in a backup. Meta's records then cannot be older
	// than the cursors, so their limits are not raised.
	Consistent bool
	// Apply applies a command to the Machine, and returns the result of Machine.Apply.
	Apply func(command []byte) (any, error)
}

// Cursor is what a shard knows about a subscription.
type Cursor struct {
	Sub               uint64
	Owner, Name       string
	Address, Selector string
	Definition        string // from Subscription.definition
	Limits            model.Limits
	Messages, Bytes   uint64 // the size of the backlog
	Seeks             uint64 // the number of seeks that the cursor has had
	BindingVersion    uint64 // the version of the last edit of Address and Selector, or 0
	Shared            bool
	History           bool // the subscription retains messages for replay
	Removed           bool // the subscription is deleted, but can still be restored
}

// RepairKind says how Machine.Recover has resolved a disagreement between meta and a shard.
type RepairKind string

// The values appear in reports.
const (
	RecordRebuilt   RepairKind = "rebuilt"       // meta had no record of a cursor
	CursorRecreated RepairKind = "recreated"     // the shard had no cursor for a record
	CursorRemoved   RepairKind = "removed"       // a cursor without a record was removed with its backlog
	NameLost        RepairKind = "replaced"      // a rebuilt subscription has taken the name
	LimitsRaised    RepairKind = "limits-raised" // meta's limits would have dropped messages
	LimitsCapped    RepairKind = "limits-capped" // messages may be dropped, because the policy caps the limits
)

// Repair is a change that Machine.Recover has made to one subscription.
type Repair struct {
	Kind          RepairKind
	Sub           uint64
	Name, Address string
	Messages      uint64 // the number of messages in the backlog
	Detail        string // for the operator
}

// recoveryUndeleteWindow is how long a subscription that a recovery deletes can be restored.
const recoveryUndeleteWindow = 24 * time.Hour

// recoverer holds the state of one call to Machine.Recover.
type recoverer struct {
	Recovery
	machine *Machine
	cursors map[uint64]*Cursor // the cursors that have a record, by subscription ID
	updates map[uint32]*pb.UpdateCursorsRequest
	repairs []Repair
}

// Recover makes meta agree with the shards, and discards the state that refers to the lost part of meta's log. No leader may be
// running. The caller must apply the returned updates to the shards: first End, then Start, then Limits.
func (m *Machine) Recover(recovery Recovery) (updates map[uint32]*pb.UpdateCursorsRequest, repairs []Repair, err error) {
	r := &recoverer{
		Recovery: recovery, machine: m, cursors: map[uint64]*Cursor{}, updates: map[uint32]*pb.UpdateCursorsRequest{},
	}
	if !m.isSeeded() {
		if _, err := r.apply(&pb.MetaSeed{Policy: r.Seed.Policy.Encode(), Slots: spreadSlots(r.Seed.Shards)}); err != nil {
			return nil, nil, err
		}
	}
	if err := r.adoptCursors(); err != nil {
		return nil, nil, err
	}
	ops := slices.Concat(r.preserveBacklogs(), r.disableBrokerRules(), r.replaceAuthKey(), []op{&pb.MetaRecover{Id: r.ID}}, r.reconcileEdits())
	if _, err := r.apply(ops...); err != nil {
		return nil, nil, err
	}
	r.updateCursors()
	return r.updates, r.repairs, nil
}

// apply applies operations in as many commands as necessary, and returns the outcomes.
func (r *recoverer) apply(ops ...op) (outcomes []outcome, err error) {
	for chunk := range slices.Chunk(ops, maxOpsPerCall) {
		command, err := encodeCommand(pb.BaseVersion, chunk...)
		if err != nil {
			return nil, err
		}
		applied, err := r.Apply(command)
		if err != nil {
			return nil, err
		}
		result, ok := applied.(*applyResult)
		if !ok {
			return nil, errors.New("meta did not apply a command")
		}
		if result.err != nil {
			return nil, result.err
		}
		outcomes = append(outcomes, result.outcomes...)
	}
	return outcomes, nil
}

func (r *recoverer) update(id uint32) *pb.UpdateCursorsRequest {
	if r.updates[id] == nil {
		r.updates[id] = new(pb.UpdateCursorsRequest)
	}
	return r.updates[id]
}

func (r *recoverer) report(kind RepairKind, c *Cursor, format string, args ...any) {
	r.repairs = append(r.repairs, Repair{
		Kind: kind, Sub: c.Sub, Name: c.Name, Address: c.Address, Messages: c.Messages, Detail: fmt.Sprintf(format, args...),
	})
}

func (r *recoverer) reportRecord(kind RepairKind, s *Subscription, detail string) {
	c := cmp.Or(r.cursors[s.ID], new(Cursor))
	r.report(kind, &Cursor{Sub: s.ID, Name: s.Name(), Address: s.Address, Messages: c.Messages}, "%s", detail)
}

// placedCursor is a cursor and its shard.
type placedCursor struct {
	*Cursor
	shard uint32
}

func (r *recoverer) remove(c placedCursor, reason string) {
	update := r.update(c.shard)
	update.End = append(update.End, c.Sub)
	r.report(CursorRemoved, c.Cursor, "removed with its backlog: %s", reason)
}

// adoptCursors creates a record for each cursor that has none. If that is impossible, the cursor is scheduled for removal.
func (r *recoverer) adoptCursors() error {
	var all []placedCursor
	for id, cursors := range r.Cursors {
		for i := range cursors {
			all = append(all, placedCursor{&cursors[i], id})
		}
	}
	// IDs grow over time, so this sorts older cursors first. If several cursors without a record have the same name, each new
	// record (MetaAdopt) takes the name from the previous one, so the newest cursor ends up with the name.
	slices.SortFunc(all, func(a, b placedCursor) int { return cmp.Or(cmp.Compare(a.Sub, b.Sub), cmp.Compare(a.shard, b.shard)) })

	var ops []op
	adopted := map[int]placedCursor{} // by index in ops
	window := recoveryUndeleteWindow.Milliseconds()
	for _, c := range all {
		if s := r.machine.sub(c.Sub); s != nil {
			// The same ID may denote different subscriptions in meta and in the shard. An ID derives from a log index, and the
			// last entries of the recovered log may never have been committed, so another leader may have reused their indexes.
			if r.machine.Shard(s.Address) != c.shard || !c.belongsTo(s) {
				r.remove(c, "meta has another subscription with its ID")
			} else {
				r.cursors[c.Sub] = c.Cursor
			}
			continue
		}
		create, err := r.rebuild(c)
		if err != nil {
			r.remove(c, err.Error())
			continue
		}
		adopted[len(ops)] = c
		ops = append(ops, &pb.MetaAdopt{Id: c.Sub, Create: create, UndeleteMs: window})
		if c.Removed {
			// Adoption makes the subscription active. Deleting it again keeps the backlog restorable for a new undelete window.
			ops = append(ops, &pb.MetaRemove{Id: c.Sub, Reason: "deleted before a recovery", UndeleteMs: window})
		}
	}
	outcomes, err := r.apply(ops...)
	for i, out := range outcomes {
		switch c, ok := adopted[i]; {
		case !ok:
			// This is the outcome of a MetaRemove, not of an adoption.
		case out.code != codeOK:
			r.remove(c, "a newer subscription has its name")
		default:
			r.cursors[c.Sub] = c.Cursor
			r.report(RecordRebuilt, c.Cursor, "rebuilt from shard %d, with the settings that it was created with", c.shard)
			// out.id is the subscription that lost its name to the adopted one, or 0.
			if old := r.machine.sub(out.id); old != nil {
				r.reportRecord(NameLost, old, "deleted, because a newer subscription has its name")
			}
		}
	}
	return err
}

// definition returns the settings of s that the shard stores with the cursor, so that recoverer.rebuild can recreate the record.
func (s *Subscription) definition() []byte {
	// Only invalid UTF-8 fails, and every string has come from a decoded command or record.
	b, _ := proto.MarshalOptions{Deterministic: true}.Marshal(&pb.MetaCreate{
		Identity: s.Identity, Terminus: s.Terminus, CreatedBy: s.CreatedBy, Creator: s.Creator,
		OperatorLimits: s.OperatorLimits.Encode(), ClientLimits: s.ClientLimits.Encode(), Revision: s.Revision,
	})
	return b
}

// rebuild returns the operation that recreates a cursor's subscription, or the reason why the subscription cannot exist.
func (r *recoverer) rebuild(c placedCursor) (*pb.MetaCreate, error) {
	create := new(pb.MetaCreate)
	if err := proto.Unmarshal([]byte(c.Definition), create); err != nil || validateOp(create) != nil {
		return nil, errors.New("neither meta nor the shard has its definition")
	}
	policy, _ := r.machine.Policy()
	rule := policy.For(c.Address)
	_, retained := policy.Retentions()[c.Address]
	switch {
	case create.Identity.Volatile:
		return nil, errors.New("it is not durable, and its links have ended")
	case r.machine.Shard(c.Address) != c.shard || policy.CheckStoredPattern(c.Address) != nil:
		return nil, fmt.Errorf("the namespace-depth of the recovered policy does not place its address in shard %d", c.shard)
	case c.History && !retained:
		return nil, errors.New("the recovered policy does not retain these messages")
	case create.Identity.Bound && r.hasQueueWithBacklog(c.Name):
		return nil, errors.New("it is the first binding of a queue that has messages, and would have been refused")
	}
	create.Identity.Owner = c.Owner             // the subscription may have been handed over
	if displayName(create.Identity) != c.Name { // the subscription was undeleted under another name
		create.Identity = &pb.Identity{Owner: c.Owner, Name: c.Name, Shared: create.Identity.Shared}
	}
	if create.Identity.Queue && !rule.IsQueue() {
		create.CreatedBy = createdByLink // The recovered policy does not declare the queue, so keep it as an auto-created queue.
	}
	create.Address = c.Address
	create.Selector = c.Selector
	create.Limits = unbounded(c.Limits).Encode()
	return create, nil
}

// hasQueueWithBacklog reports whether any shard has messages in an ordinary queue (one that is not bound to an exchange) with the
// given name. Such a queue is recognized by its owner, Operator.
func (r *recoverer) hasQueueWithBacklog(name string) bool {
	for _, cursors := range r.Cursors {
		for i := range cursors {
			if c := &cursors[i]; c.Owner == Operator && c.Name == name && c.Messages > 0 {
				return true
			}
		}
	}
	return false
}

// unbounded sets every unset field of l to model.Unlimited. It is the inverse of model.Limits.Bounds.
func unbounded(l model.Limits) model.Limits {
	for _, f := range model.LimitFields() {
		*f.At(&l) = cmp.Or(*f.At(&l), model.Unlimited)
	}
	return l
}

// preserveBacklogs returns the operations that prevent outdated records in meta from causing messages to be dropped.
func (r *recoverer) preserveBacklogs() (ops []op) {
	for _, id := range r.machine.ids() {
		s := r.machine.sub(id)
		c := r.cursors[id]
		if r.Consistent || c == nil || s.State == Removing || s.isHistory() {
			// The record needs no correction in these cases:
			//   - After a consistent backup, the record is not outdated.
			//   - Without a cursor, or during a removal, there is no backlog to keep.
			//   - Only the policy sets the limits of a history (a hidden subscription for replay).
			continue
		}
		// Only an active subscription can be edited. So if the cursor shows an edit, s had become active in the lost part of
		// meta's log.
		wasEdited := c.BindingVersion > 0 || c.Shared != s.isShared()
		if s.State == Creating && (c.Seeks > 0 || wasEdited) {
			// The record says that s is still being created, but the cursor has already moved to its start position. Activate s
			// now, or the next leader would continue the creation by seeking to the start position again. If the cursor has had
			// another seek since, the shard would refuse that request, and meta would then remove s.
			ops = append(ops, &pb.MetaAddInterest{Id: id, ShardLimitsVersion: s.LimitsVersion},
				&pb.MetaActivate{Id: id, UndeleteMs: recoveryUndeleteWindow.Milliseconds()})
		}
		if o := r.raiseLimits(s, c); o != nil {
			ops = append(ops, o)
		}
	}
	return ops
}

// raiseLimits keeps outdated limits in meta's record from dropping the cursor's backlog. It returns an operation that raises such
// limits to the cursor's values, as if an operator had set them, or nil if there are none.
func (r *recoverer) raiseLimits(s *Subscription, c *Cursor) op {
	if c.Messages == 0 {
		return nil
	}
	policy, _ := r.machine.Policy()
	address := s.Address
	if r.adoptsBinding(s, c) {
		address = c.Address
	}
	resolve := func(operator model.Limits) model.Limits {
		return s.limitsRequest().at(address).withOperator(operator).limits(policy)
	}
	// needed finds the limits in l that would drop part of the backlog, and returns the cursor's own values for them. The other
	// fields of the result are unset.
	needed := func(l model.Limits) (higher model.Limits) {
		own := unbounded(c.Limits)
		if l.MaxMessages < min(own.MaxMessages, c.Messages) {
			higher.MaxMessages = own.MaxMessages
		}
		if l.MaxBytes < min(own.MaxBytes, c.Bytes) {
			higher.MaxBytes = own.MaxBytes
		}
		if l.MaxAgeMS < own.MaxAgeMS {
			// The age of the backlog is not known here, so any lower max-age may drop messages.
			higher.MaxAgeMS = own.MaxAgeMS
		}
		if own.StartsLastValue(l) {
			higher.LastValue = model.Off
		}
		return higher
	}
	// Check both sets of limits that could drop messages: those that the next leader will derive from the policy (resolve), and
	// those that the record has now (s.Limits).
	higher := needed(resolve(s.OperatorLimits)).Or(needed(s.Limits))
	if higher == (model.Limits{}) {
		return nil
	}
	limits := resolve(higher.Or(s.OperatorLimits))
	for _, f := range model.LimitFields() {
		*f.At(&higher) = min(*f.At(&higher), *f.At(&limits)) // stay within the policy's caps
	}
	if needed(limits) == (model.Limits{}) {
		r.reportRecord(LimitsRaised, s, "its shard had higher limits than meta; they are now the operator's settings")
	} else {
		r.reportRecord(LimitsCapped, s, "its shard had higher limits than the recovered policy allows, so it may drop messages")
	}
	return &pb.MetaSetLimits{
		Id: s.ID, OperatorLimits: higher.Or(s.OperatorLimits).Encode(), ClientLimits: s.ClientLimits.Encode(), Limits: limits.Encode(),
	}
}

// disableBrokerRules returns the operation that disables all broker rules, if there are any, because the original cluster may
// still be in use. With the rules enabled, a restored copy would take messages from the external brokers that are meant for the
// original, and would send the restored backlogs to the brokers again.
func (r *recoverer) disableBrokerRules() []op {
	current, _ := r.machine.Policy()
	if len(current.BrokerRules) == 0 {
		return nil
	}
	next := *current
	next.BrokerRules = slices.Clone(current.BrokerRules)
	for i := range next.BrokerRules {
		next.BrokerRules[i].Disabled = true
	}
	return []op{&pb.MetaSetPolicy{Policy: next.Encode()}}
}

// replaceAuthKey returns the operation that sets a new auth.State.Key, if meta has stored any users. A router may still hold a
// newer version of the users, from the lost part of meta's log. Such a router accepts the older, recovered version only if the
// key differs. The new key also ensures that a restored copy shares no secret with the original cluster.
func (r *recoverer) replaceAuthKey() []op {
	current, encoded := r.machine.authState()
	if len(encoded) == 0 {
		return nil
	}
	next := *current
	next.Version = current.Version + 1
	next.Key = []byte(rand.Text())
	return []op{&pb.MetaSetAuth{State: next.Encode()}}
}

// updateCursors schedules the shard updates that give every record a matching cursor.
func (r *recoverer) updateCursors() {
	for _, id := range r.machine.ids() {
		s := r.machine.sub(id)
		c := r.cursors[id]
		if s.State == Removing || (c == nil && s.isRetiring()) {
			// s is being removed, or is a queue that is being retired as unused. Meta's leader will delete the cursor, or had
			// already done so, so the cursor must not be recreated.
			continue
		}
		update := r.update(r.machine.Shard(s.Address))
		if c == nil {
			update.Start = append(update.Start, cursorStart(s))
			// Report the empty backlog only if routers had been told to store messages for s (HasInterest). Before that, there
			// was no backlog to lose.
			if s.HasInterest {
				r.reportRecord(CursorRecreated, s, "recreated with an empty backlog, because its shard did not have it")
			}
		}
		update.Limits = append(update.Limits, cursorLimits(s))
	}
}

// Census returns the numbers of users, and of the subscriptions and queues that clients can attach to.
func (m *Machine) Census() (users, subscriptions, queues int) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, s := range m.subs {
		switch {
		case s.State.ended() || s.isHistory():
		case hasQueueName(s.Identity):
			queues++
		default:
			subscriptions++
		}
	}
	return len(m.auth.Users), subscriptions, queues
}
