package storeclient

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
)

// EdgeState is the persistent state that an edge router needs while disconnected, even after a restart: the cluster's policies
// and users, the durable addresses that the edge's clients have used, and the count of publishes that were not stored.
//
// The state is written in the background, and may lag behind the cluster. Meta (the Raft group that holds the cluster's metadata)
// waits until the routers that hold a lease have persisted a change. An edge holds no lease, so meta does not wait for it.
//
// All methods are safe for concurrent use, and only Close blocks.
type EdgeState struct {
	guard    *auth.Guard
	file     *stateFile
	loss     *lossTracker
	onChange callback

	mu struct {
		sync.Mutex
		saved savedTable
	}
}

// maxEdgeAddresses bounds the durable addresses that an edge remembers. A bound is needed because an edge learns that an address
// is no longer durable only when a client uses the address again.
const maxEdgeAddresses = 100_000

// OpenEdgeState loads an edge's state from cfg.Dir. It also uses cfg.Guard, cfg.Hub, cfg.Logger, cfg.Router
// and cfg.Incarnation.
func OpenEdgeState(cfg Config) *EdgeState {
	cfg.setDefaults()
	e := &EdgeState{guard: cfg.Guard, file: newStateFile(cfg.Dir, tableFile, cfg.Logger)}
	if s, _ := loadTable(e.file, cfg.Guard, cfg.Logger); s != nil {
		e.mu.saved = *s
	}
	if e.mu.saved.Addresses == nil {
		e.mu.saved.Addresses = map[string]interest{}
	}
	e.loss = newLossTracker(&cfg, e.onChange.call)
	cfg.Guard.Watch(e.save)
	return e
}

// OnChange sets the function to call when a publish for which CountPartitioned returned false should be tried again. f must not
// block.
func (e *EdgeState) OnChange(f func()) { e.onChange.Store(&f) }

// Policies returns the policy in the format of model.DecodePolicy, or nil if the edge has never received one.
func (e *EdgeState) Policies() []byte {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.mu.saved.Policy
}

// SetPolicies persists the policies that the interior router has sent.
func (e *EdgeState) SetPolicies(document []byte) error {
	if _, err := model.DecodePolicy(document); err != nil {
		return err
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.mu.saved.Policy = slices.Clone(document)
	e.save()
	return nil
}

// Durable reports whether the address had a durable subscription or was a queue when a client last used the address.
func (e *EdgeState) Durable(address string) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.mu.saved.Addresses[address] != noInterest
}

// SetDurable persists whether an address is durable.
func (e *EdgeState) SetDurable(address string, durable bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	all := e.mu.saved.Addresses
	if durable == (all[address] != noInterest) {
		return
	}
	delete(all, address)
	if durable {
		// Make room by evicting arbitrary addresses.
		for other := range all {
			if len(all) < maxEdgeAddresses {
				break
			}
			delete(all, other)
		}
		all[address] = subscriptionInterest
	}
	e.save()
}

func (e *EdgeState) save() {
	e.file.update(func() any {
		e.mu.Lock()
		defer e.mu.Unlock()
		if e.mu.saved.Policy == nil {
			// Write no file until the first policy arrives, because loadTable cannot load a file without a policy.
			return nil
		}
		return savedTable{Policy: e.mu.saved.Policy, Addresses: maps.Clone(e.mu.saved.Addresses), Auth: encodedAuth(e.guard)}
	}, func(err error) {
		if err != nil {
			// The write has failed, so remove the outdated file, whose users and policies would otherwise apply after a restart.
			// An error here is ignored, because the write is retried in any case.
			_ = e.file.remove()
		}
	})
}

// CountPartitioned counts a publish that reaches only the edge's own clients, because the edge is disconnected. The counts later
// become gap reports, which tell durable subscribers that they have missed messages.
//
// The address is written to disk before its first publish is counted, so that the loss is reported even after a crash. While that
// write is pending, the result is false: the publish is not counted, and must wait for the function passed to OnChange. If the
// write takes longer than lossFileTimeout, publishes proceed without it.
func (e *EdgeState) CountPartitioned(address string) bool {
	e.loss.begin(0, 0, time.Now())
	return e.loss.pass(address)
}

// Report sends the counts of CountPartitioned to meta, in the background.
func (e *EdgeState) Report() { e.loss.end() }

// Close finishes pending writes. Call Close before closing the Config.Hub that was passed to OpenEdgeState.
func (e *EdgeState) Close() {
	e.loss.close()
	e.file.close()
}
