package meta

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"sync"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Scanner is the part of *storage.State from which a Machine restores itself.
type Scanner interface {
	Scan(lower, upper []byte, fn func(key, value []byte) bool) error
}

// MachineConfig configures a Machine.
type MachineConfig struct {
	State  Scanner
	Logger *slog.Logger
	// Fatal ends the process when this replica cannot continue without diverging from the others. It must not return.
	Fatal func(msg string, err error)
}

// Machine is the state machine of the meta group, the Raft group that holds the cluster-wide state: subscriptions, policy, users
// and routers. It holds the whole state in memory and implements raft.StateMachine.
//
// The methods that read the state are safe for concurrent use. A read blocks for at most one Apply, and sees a command as soon as
// Apply has returned.
type Machine struct {
	state Scanner
	log   *slog.Logger
	fatal func(string, error)

	seeded   chan struct{} // closed once the cluster is initialized
	seedOnce sync.Once

	mu            sync.RWMutex
	header        *pb.MetaHeaderRecord
	policy        *model.Policy
	encodedPolicy []byte // as stored
	auth          *auth.State
	encodedAuth   []byte
	// edits holds the IDs of the latest edits of the policy and the users, so that a retried edit is recognized.
	edits        recentEdits
	slots        Slots
	subs         map[uint64]*Subscription
	names        map[nameKey]uint64 // the Creating or Active subscription that has each name
	replacements map[nameKey]uint64 // the Creating subscription that will take over each name
	interests    map[string]*pb.MetaInterestRecord
	tombstones   map[string]*pb.MetaTombstoneRecord // markers of removed queues, by address; see tombstones.go
	exchanges    map[string]*pb.MetaExchangeRecord  // by name
	routers      map[routerID]*pb.MetaRouterRecord

	// Indexes, derived from the fields above, so that the controller need not scan all subscriptions.
	unfinished map[uint64]struct{} // subscriptions with a lifecycle step left
	expiring   map[uint64]struct{} // subscriptions that have no link and will expire
	nextExpiry int64               // a lower bound on the deadlines in expiring
	// nextExpiryTimeline is the record of clock jumps with which nextExpiry was computed. A jump moves the deadlines, so
	// nextExpiry must be computed again when the timeline changes.
	nextExpiryTimeline *clustertime.Timeline
	deleted            map[uint64]struct{}              // subscriptions that can be restored
	shared             map[uint64]struct{}              // Active subscriptions with Identity.Shared
	exclusive          map[uint64]struct{}              // Active queues with Identity.Claim
	byLinkRouter       map[routerID]map[uint64]struct{} // subscriptions by LinkRouter
	byLossRouter       map[routerID]map[uint64]struct{} // subscriptions by each router in their Losses
	byAddress          map[string]map[uint64]struct{}   // Active and Deleted subscriptions by address
	durablePatterns    model.PatternMap[*patternUse]    // the patterns of Active durable subscriptions
	subscribers        subscriberIndex                  // whether each address has no durable subscription, one or several
	namesakes          namesakeIndex                    // idle subscriptions that differ only in their container-id
	formerOwners       set[string]                      // anonymous and the removed users, if they have had subscriptions
	accounts           accounts                         // each user's usage of quotas
	interestLogBytes   int                              // the memory that interestLog takes
	interestLog        []interestChange                 // recent changes to interests, oldest first; not stored
	trimmedEpoch       uint64                           // interestLog lacks the changes up to and including this epoch
	policyEpoch        uint64                           // the epoch of the last policy change, or 0 after Restore
}

// interestChange records when an address's interest changed, so that a router can be sent only the changes that it lacks. An
// interest tells the routers that some subscription needs the address's messages to be stored. The epoch is the index of the log
// entry that made the change.
type interestChange struct {
	epoch   uint64
	address string
	isTopic bool // the interest ended with a non-durable subscription, so routers go on treating the address as a topic
}

func (c interestChange) bytes() int { return 32 + len(c.address) }

// maxInterestLogBytes bounds Machine.interestLog. A router that is further behind gets the full state.
const maxInterestLogBytes = 2 << 20

// NewMachine returns an empty Machine. Call Restore before using it.
func NewMachine(cfg MachineConfig) *Machine {
	m := &Machine{state: cfg.State, log: cfg.Logger, fatal: cfg.Fatal, seeded: make(chan struct{})}
	if m.log == nil {
		m.log = slog.New(slog.DiscardHandler)
	}
	m.clear()
	return m
}

func (m *Machine) clear() {
	m.header = &pb.MetaHeaderRecord{MinVersion: pb.BaseVersion}
	m.policy = new(model.Policy)
	m.encodedPolicy = nil
	m.slots = Slots{}
	m.auth = auth.NewState()
	m.encodedAuth = nil
	m.edits = nil
	m.subs = map[uint64]*Subscription{}
	m.names = map[nameKey]uint64{}
	m.replacements = map[nameKey]uint64{}
	m.interests = map[string]*pb.MetaInterestRecord{}
	m.routers = map[routerID]*pb.MetaRouterRecord{}
	m.unfinished = map[uint64]struct{}{}
	m.expiring = map[uint64]struct{}{}
	m.nextExpiry = math.MaxInt64
	m.deleted = map[uint64]struct{}{}
	m.shared = map[uint64]struct{}{}
	m.exclusive = map[uint64]struct{}{}
	m.exchanges = map[string]*pb.MetaExchangeRecord{}
	m.byLinkRouter = map[routerID]map[uint64]struct{}{}
	m.byLossRouter = map[routerID]map[uint64]struct{}{}
	m.byAddress = map[string]map[uint64]struct{}{}
	m.tombstones = map[string]*pb.MetaTombstoneRecord{}
	m.durablePatterns = model.PatternMap[*patternUse]{}
	m.subscribers = subscriberIndex{}
	m.accounts = accounts{}
	m.formerOwners = nil
	m.namesakes = namesakeIndex{idle: map[Namesakes]int{}}
	m.interestLogBytes = 0
	m.interestLog = nil
	m.trimmedEpoch = 0
	m.policyEpoch = 0
}

// Apply implements raft.StateMachine. A malformed command is skipped, on every replica alike. For a command that needs a higher
// feature level, Apply calls MachineConfig.Fatal. The result is an *applyResult.
func (m *Machine) Apply(b *storage.Batch, e raft.Entry) any {
	return m.apply(b, e.Index, e.Time, e.Timeline, e.Data)
}

// writer is the part of *storage.Batch that Apply uses.
type writer interface {
	Set(key, value []byte)
	Delete(key []byte)
}

func (m *Machine) apply(w writer, index uint64, time int64, timeline *clustertime.Timeline, data []byte) *applyResult {
	m.mu.Lock()
	defer m.mu.Unlock()
	ops, level, err := decodeCommand(data)
	if errors.Is(err, pb.ErrNewer) {
		// Newer replicas apply this command, so this replica would diverge by skipping the command.
		m.fatal("cannot apply a command of meta", err)
	}
	r := &applyResult{err: err}
	if err != nil {
		m.log.Error("meta skipped a malformed command", "index", index, "error", err)
		return r
	}
	a := &applyContext{Machine: m, index: index, time: time, timeline: timeline}
	if level > m.header.MinVersion {
		// The header records the highest feature level applied, so that an older version refuses to load this state.
		m.header.MinVersion = level
		a.headerChanged = true
		m.usePolicy(m.policy)
		if level >= storage.SafeDefaultsLevel && m.header.Seeded {
			// Send the policy to the routers again; see policyForRouters.
			m.policyEpoch = index
			a.startEpoch()
		}
	}
	for _, o := range ops {
		r.outcomes = append(r.outcomes, a.applyOp(o))
	}
	a.write(w)
	if checksInvariants {
		if err := m.checkInvariantsLocked(); err != nil {
			m.fatal("a command of meta has broken an invariant", err)
		}
	}
	r.epoch = m.header.Epoch
	return r
}

// Applied implements raft.StateMachine.
func (m *Machine) Applied(uint64) {
	// Close m.seeded here rather than in Apply. During Apply the storage batch is not committed yet, so a caller that waits for
	// Seeded and then flushes the storage could miss the initial state.
	m.mu.RLock()
	defer m.mu.RUnlock()
	m.signalSeeded()
}

// Restore implements raft.StateMachine. It replaces the in-memory state with the stored state. The error wraps pb.ErrNewer if a
// record needs a higher feature level.
func (m *Machine) Restore() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.clear()
	var loadErr error
	err := m.state.Scan(nil, nil, func(k, v []byte) bool {
		if k[0] == 0 {
			return true // keys that start with a zero byte belong to package storage
		}
		if err := m.loadRecord(k, v); err != nil {
			loadErr = fmt.Errorf("restore meta: key %q: %w", k, err)
		}
		return loadErr == nil
	})
	if err = errors.Join(err, loadErr); err != nil {
		return err
	}
	m.usePolicy(m.policy)
	// interestLog is not stored, so a router at an earlier epoch gets the full state.
	m.trimmedEpoch = m.header.Epoch
	for _, s := range m.subs {
		m.addToIndexes(s)
	}
	for address, t := range m.tombstones {
		m.accounts.charge(t.Payer, tombstoneUsage(address, t))
	}
	for name, x := range m.exchanges {
		m.accounts.charge(x.Creator, exchangeUsage(name, x))
	}
	m.signalSeeded()
	return nil
}

// usePolicy sets m.policy, with the built-in limits of the highest feature level that has been applied.
//
// The level that this node has heard of (Config.FeatureLevel) would not be safe. A new leader may not have heard of a higher level
// yet, and would then cut back the backlogs that its predecessor has let grow.
func (m *Machine) usePolicy(policy *model.Policy) {
	if m.header.MinVersion < storage.SafeDefaultsLevel {
		m.policy = policy.WithBuiltinSizes()
	} else {
		m.policy = policy.WithoutBuiltinSizes()
	}
}

// Seeded returns a channel that is closed once the state has a policy and slots.
func (m *Machine) Seeded() <-chan struct{} { return m.seeded }

func (m *Machine) signalSeeded() {
	if m.header.Seeded {
		m.seedOnce.Do(func() { close(m.seeded) })
	}
}

// addToIndexes adds a subscription to every index that applies. Each change to a subscription is bracketed by removeFromIndexes
// and addToIndexes, so no other function maintains the indexes.
func (m *Machine) addToIndexes(s *Subscription) {
	m.accounts.charge(s.payer(), s.usage())
	m.noteOwner(s.Identity.Owner)
	k := nameKeyOf(s.Identity)
	switch {
	case s.State == Creating && s.Replaces != 0:
		// s is being created to replace another subscription with the same name, which keeps the name until s is active.
		m.replacements[k] = s.ID
	case !s.State.ended():
		m.names[k] = s.ID
	}
	inTransition := s.State != Active && s.State != Deleted
	shardLacksLimits := s.ShardLimitsVersion != s.LimitsVersion
	if inTransition || shardLacksLimits || s.isRetiring() || s.Pending != nil {
		m.unfinished[s.ID] = struct{}{}
	}
	if at, ends := s.expiresAt(m.nextExpiryTimeline); ends {
		m.expiring[s.ID] = struct{}{}
		m.nextExpiry = min(m.nextExpiry, at)
	}
	if s.State == Deleted {
		m.deleted[s.ID] = struct{}{}
	}
	if s.State == Active && s.Identity.Shared {
		m.shared[s.ID] = struct{}{}
	}
	if s.State == Active && s.Identity.Claim != nil {
		m.exclusive[s.ID] = struct{}{}
	}
	if s.LinkRouter != (routerID{}) && !s.State.ended() {
		addToSet(m.byLinkRouter, s.LinkRouter, s.ID)
	}
	for _, g := range s.Losses {
		addToSet(m.byLossRouter, g.routerID, s.ID)
	}
	if s.State == Active || s.State == Deleted {
		// A Deleted subscription is indexed too, because it keeps storing messages in case it is restored. When a router reports
		// publishes to the address that it did not store, that loss concerns this subscription as well.
		for _, address := range s.addresses() {
			addToSet(m.byAddress, address, s.ID)
		}
	}
	m.countPattern(s, 1)
	m.subscribers.add(s, 1)
	m.namesakes.add(s, 1)
}

func (m *Machine) removeFromIndexes(s *Subscription) {
	m.accounts.refund(s.payer(), s.usage())
	k := nameKeyOf(s.Identity)
	// Another subscription may hold the entry for this name, for example if s is Deleted and the name has been reused. So delete
	// an entry only if it points to s.
	if m.replacements[k] == s.ID {
		delete(m.replacements, k)
	}
	if m.names[k] == s.ID {
		delete(m.names, k)
	}
	delete(m.unfinished, s.ID)
	delete(m.deleted, s.ID)
	delete(m.shared, s.ID)
	delete(m.exclusive, s.ID)
	delete(m.expiring, s.ID)
	removeFromSet(m.byLinkRouter, s.LinkRouter, s.ID)
	for _, g := range s.Losses {
		removeFromSet(m.byLossRouter, g.routerID, s.ID)
	}
	for _, address := range s.addresses() {
		removeFromSet(m.byAddress, address, s.ID)
	}
	m.countPattern(s, -1)
	m.subscribers.add(s, -1)
	m.namesakes.add(s, -1)
}

func addToSet[K comparable](sets map[K]map[uint64]struct{}, key K, id uint64) {
	if sets[key] == nil {
		sets[key] = map[uint64]struct{}{}
	}
	sets[key][id] = struct{}{}
}

func removeFromSet[K comparable](sets map[K]map[uint64]struct{}, key K, id uint64) {
	delete(sets[key], id)
	if len(sets[key]) == 0 {
		delete(sets, key)
	}
}
