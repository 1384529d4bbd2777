package meta

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"sync"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Scanner is what a Machine reads its state from: a *storage.State.
type Scanner interface {
	Scan(lower, upper []byte, fn func(key, value []byte) bool) error
	Applied() uint64
}

// MachineConfig is what a Machine needs.
type MachineConfig struct {
	State  Scanner
	Logger *slog.Logger
	// Fatal ends the process: this replica cannot go on without becoming another than the others. It must not return.
	Fatal func(msg string, err error)
}

// Machine is the state of the meta group, all of it in memory. It implements raft.StateMachine; what else it has may be called
// from any goroutine, blocks at most for the Apply of one command, and sees a command as soon as Apply has returned.
type Machine struct {
	state Scanner
	log   *slog.Logger
	fatal func(string, error)

	seeded   chan struct{} // closed when there is a cluster
	seedOnce sync.Once

	mu            sync.RWMutex
	header        *pb.MetaHeaderRecord
	policy        *model.Policy
	encodedPolicy []byte // the policy as it is kept and sent
	slots         Slots
	subs          map[uint64]*Subscription
	names         map[nameKey]uint64 // who has these names: Creating or Active
	replacements  map[nameKey]uint64 // who will have them once it is active (Replaces)
	interests     map[string]*pb.MetaInterestRecord
	routers       map[routerID]*pb.MetaRouterRecord
	applied       uint64

	// What the leader looks after, so that it need not look through everything.
	unfinished         map[uint64]struct{}              // a step is due: not Active, or limits that the shard does not have
	expiring           map[uint64]struct{}              // has no link, and ends some time after
	nextExpiry         int64                            // none of these ends before
	nextExpiryTimeline *clustertime.Timeline            // the timeline that soonest was computed on
	deleted            map[uint64]struct{}              // may come back
	byLinkRouter       map[routerID]map[uint64]struct{} // subscriptions by Holder
	byLossRouter       map[routerID]map[uint64]struct{} // subscriptions made while a router was cut off
	byAddress          map[string]map[uint64]struct{}   // active subscriptions by address, and deleted ones
	selectorCounts     map[string]map[string]int        // by address, how many subscriptions have each selector
	usage              map[string]usage                 // by owner
	interestLog        []interestChange                 // of captures, oldest first
	trimmedEpoch       uint64                           // changes up to and including this epoch are not known any more
	policyEpoch        uint64                           // epoch of the policy
}

// interestChange says that the capture of an address appeared or vanished at an epoch.
type interestChange struct {
	epoch   uint64
	address string
}

// maxInterestLog bounds the changes that are remembered. A router that is further behind gets the whole set.
const maxInterestLog = 1 << 16

var _ raft.StateMachine = (*Machine)(nil)

// NewMachine makes a Machine, which must be Restored first.
func NewMachine(cfg MachineConfig) *Machine {
	m := &Machine{state: cfg.State, log: cfg.Logger, fatal: cfg.Fatal, seeded: make(chan struct{})}
	if m.log == nil {
		m.log = slog.New(slog.DiscardHandler)
	}
	m.clear()
	return m
}

func (m *Machine) clear() {
	m.header, m.policy, m.encodedPolicy, m.slots, m.applied = &pb.MetaHeaderRecord{MinVersion: pb.BaseVersion}, new(model.Policy), nil, Slots{}, 0
	m.subs, m.names, m.replacements = map[uint64]*Subscription{}, map[nameKey]uint64{}, map[nameKey]uint64{}
	m.interests, m.routers = map[string]*pb.MetaInterestRecord{}, map[routerID]*pb.MetaRouterRecord{}
	m.unfinished, m.expiring, m.nextExpiry = map[uint64]struct{}{}, map[uint64]struct{}{}, math.MaxInt64
	m.deleted = map[uint64]struct{}{}
	m.byLinkRouter, m.byLossRouter = map[routerID]map[uint64]struct{}{}, map[routerID]map[uint64]struct{}{}
	m.byAddress = map[string]map[uint64]struct{}{}
	m.selectorCounts = map[string]map[string]int{}
	m.usage = map[string]usage{}
	m.interestLog, m.trimmedEpoch, m.policyEpoch = nil, 0, 0
}

// Apply applies one command. The result is a *Result.
func (m *Machine) Apply(b *storage.Batch, e raft.Entry) any {
	return m.apply(b, e.Index, e.Time, e.Timeline, e.Data)
}

// writer is the part of a storage.Batch that is used.
type writer interface {
	Set(key, value []byte)
	Delete(key []byte)
}

func (m *Machine) apply(w writer, index uint64, time int64, timeline *clustertime.Timeline, data []byte) *applyResult {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.applied = index
	ops, err := decodeCommand(data)
	if errors.Is(err, pb.ErrNewer) {
		m.fatal("meta has a command that this version does not know; run the version that the other nodes run", err)
	}
	r := &applyResult{err: err}
	if err != nil {
		m.log.Error("meta left out a command", "index", index, "error", err)
		return r
	}
	a := &applyContext{Machine: m, index: index, time: time, timeline: timeline}
	for _, o := range ops {
		r.outcomes = append(r.outcomes, a.applyOp(o))
	}
	a.write(w)
	r.epoch = m.header.Epoch
	m.signalSeeded()
	return r
}

// Applied is told by the group; nothing waits for it here.
func (m *Machine) Applied(index uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.applied = max(m.applied, index)
}

// Restore forgets everything and reads it again.
func (m *Machine) Restore() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.clear()
	var bad error
	err := m.state.Scan(nil, nil, func(k, v []byte) bool {
		if k[0] == 0 {
			return true // not ours
		}
		if err := m.loadRecord(k, v); err != nil {
			bad = fmt.Errorf("restore meta: key %q: %w", k, err)
		}
		return bad == nil
	})
	if err = errors.Join(err, bad); err != nil {
		return err
	}
	m.trimmedEpoch, m.applied = m.header.Epoch, m.state.Applied()
	for _, s := range m.subs {
		m.addToIndexes(s)
	}
	m.signalSeeded()
	return nil
}

// Seeded is closed as soon as the state is that of a cluster: policy and slots are there.
func (m *Machine) Seeded() <-chan struct{} { return m.seeded }

func (m *Machine) signalSeeded() {
	if m.header.Seeded {
		m.seedOnce.Do(func() { close(m.seeded) })
	}
}

// addToIndexes enters a subscription where it is looked for; unindex takes it away again, before it changes. Both are called for
// each change, so that there is one place that knows what belongs where.
func (m *Machine) addToIndexes(s *Subscription) {
	m.countUsage(s)
	k := nameKeyOf(s.Identity)
	switch {
	case s.State == Creating && s.Replaces != 0:
		m.replacements[k] = s.ID
	case !s.State.ended():
		m.names[k] = s.ID
	}
	if s.State != Active && s.State != Deleted || s.ShardLimitsVersion != s.LimitsVersion || s.isRetiring() {
		m.unfinished[s.ID] = struct{}{}
	}
	if at, ends := s.expiresAt(m.nextExpiryTimeline); ends {
		m.expiring[s.ID] = struct{}{}
		m.nextExpiry = min(m.nextExpiry, at)
	}
	if s.State == Deleted {
		m.deleted[s.ID] = struct{}{}
	}
	if s.LinkRouter != (routerID{}) && !s.State.ended() {
		addToSet(m.byLinkRouter, s.LinkRouter, s.ID)
	}
	for _, g := range s.Losses {
		addToSet(m.byLossRouter, g.routerID, s.ID)
	}
	if s.State == Active || s.State == Deleted {
		addToSet(m.byAddress, s.Address, s.ID)
	}
	m.countSelector(s, 1)
}

func (m *Machine) removeFromIndexes(s *Subscription) {
	m.uncountUsage(s)
	k := nameKeyOf(s.Identity)
	if m.replacements[k] == s.ID {
		delete(m.replacements, k)
	}
	if m.names[k] == s.ID {
		delete(m.names, k)
	}
	delete(m.unfinished, s.ID)
	delete(m.deleted, s.ID)
	delete(m.expiring, s.ID)
	removeFromSet(m.byLinkRouter, s.LinkRouter, s.ID)
	for _, g := range s.Losses {
		removeFromSet(m.byLossRouter, g.routerID, s.ID)
	}
	removeFromSet(m.byAddress, s.Address, s.ID)
	m.countSelector(s, -1)
}

func addToSet[K comparable](sets map[K]map[uint64]struct{}, h K, id uint64) {
	if sets[h] == nil {
		sets[h] = map[uint64]struct{}{}
	}
	sets[h][id] = struct{}{}
}

func removeFromSet[K comparable](sets map[K]map[uint64]struct{}, h K, id uint64) {
	delete(sets[h], id)
	if len(sets[h]) == 0 {
		delete(sets, h)
	}
}

func (m *Machine) countSelector(s *Subscription, n int) {
	if s.Selector == "" {
		return
	}
	on := m.selectorCounts[s.Address]
	if on == nil {
		on = map[string]int{}
		m.selectorCounts[s.Address] = on
	}
	if on[s.Selector] += n; on[s.Selector] == 0 {
		delete(on, s.Selector)
	}
	if len(on) == 0 {
		delete(m.selectorCounts, s.Address)
	}
}

// count notes a subscription in its owner's usage, and uncount takes it out.
func (m *Machine) countUsage(s *Subscription) {
	if !s.State.ended() {
		u := m.usage[s.Identity.Owner]
		u.add(s.Limits.MaxBytes)
		m.usage[s.Identity.Owner] = u
	}
}

func (m *Machine) uncountUsage(s *Subscription) {
	if s.State.ended() {
		return
	}
	u := m.usage[s.Identity.Owner]
	if u.remove(s.Limits.MaxBytes); u.subs == 0 {
		delete(m.usage, s.Identity.Owner)
		return
	}
	m.usage[s.Identity.Owner] = u
}
