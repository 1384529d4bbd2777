package storeclient

import (
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
)

// A router must know which addresses have durable subscriptions, even if it restarts while the cluster has no quorum. Otherwise
// it could accept a message for such an address without storing the message. So the router keeps a file with its address table:
// the addresses whose messages must be stored, and the policy.
//
// The table comes from meta, the Raft group that manages subscriptions, and its version is called the epoch. The router writes
// the file first, and then acknowledges the epoch to meta. Meta activates a new subscription only when every router with a lease
// has acknowledged the epoch that added the subscription, so all these routers have the address on disk by then.
//
// The file is a cache of meta's state. A missing or corrupt file is safe, because a router without a table rejects every topic
// publish. An outdated file is unsafe, because it may lack a durable address. So if the router cannot write the file, the router
// deletes the file.

// tableFile is the name of the persisted table in the data directory.
const tableFile = "addresses"

// DiscardTable deletes the persisted table in dir, if there is one. No Client may be using dir.
func DiscardTable(dir string) error {
	if err := os.Remove(filepath.Join(dir, tableFile)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// origin says where a table comes from.
type origin uint8

const (
	fromMeta   origin = iota // received from meta by this process
	fromDisk                 // persisted by an earlier process; has neither an epoch nor the shard map
	fromConfig               // no usable file: has the configured policy but no addresses, so any address may be durable
)

// savedTable is the content of tableFile.
type savedTable struct {
	Policy    []byte              `json:"policy"` // the policy, as encoded by model.Policy.Encode
	Addresses map[string]interest `json:"addresses"`
	Auth      json.RawMessage     `json:"auth,omitempty"` // users, roles and grants, as encoded by auth.State.Encode
}

// encodedAuth returns the auth.State of g, encoded for savedTable.Auth, or nil if g has no state.
func encodedAuth(g *auth.Guard) []byte {
	if s := g.State(); s != nil {
		return s.Encode()
	}
	return nil
}

// loadTable reads the persisted table, decodes the policy, and loads the persisted users into guard. It returns nil if there is
// no usable table.
func loadTable(f *stateFile, guard *auth.Guard, log *slog.Logger) (*savedTable, *model.Policy) {
	var s savedTable
	err := f.load(&s)
	var policy *model.Policy
	if err == nil {
		policy, err = model.DecodePolicy(s.Policy)
	}
	if err == nil && s.Auth != nil {
		err = guard.Load(s.Auth)
	}
	if err == nil {
		return &s, policy
	}
	if !errors.Is(err, fs.ErrNotExist) {
		log.Warn("ignoring the persisted addresses and users; logins and topic publishes are rejected until the cluster is reachable",
			"path", f.path, "error", err)
	}
	return nil, nil
}

// restore fills t, the table that the router uses until meta sends one, from the file. If there is no usable file, restore only
// marks t as fromConfig.
func (l *lease) restore(t *addressTable) {
	t.origin = fromConfig
	if s, policy := loadTable(l.file, l.client.cfg.Guard, l.log); s != nil {
		t.origin = fromDisk
		t.setBase(s.Addresses)
		t.setPolicy(policy)
	}
}

// persist writes the table in the background and then acknowledges its epoch.
func (l *lease) persist(t *addressTable) {
	l.file.update(func() any {
		return savedTable{Policy: t.policy.Encode(), Addresses: t.addresses(), Auth: encodedAuth(l.client.cfg.Guard)}
	}, func(err error) {
		if err != nil && l.file.remove() != nil {
			// The file could be neither written nor deleted, so an outdated file remains, and the epoch must not be acknowledged.
			// stateFile retries the write.
			return
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.persisted = t.epoch
		if l.session != nil {
			l.renewLocked(l.client.cfg.Clock())
		}
	})
}
