package certs

import (
	"context"
	"crypto/x509"
	"log/slog"
	"sync"
	"time"
)

// Group reloads the certificates (Sets) and revocation lists of one node, and logs each change once, even if several Sets name
// the same file. It is safe for concurrent use.
type Group struct {
	log  *slog.Logger
	sets []*Set // the Set from LoadNode first

	crls        *CRLFile // nil without AddCRLs
	crlsChanged func()

	mu sync.Mutex
	// previous and found hold the keys that were passed to logOnce in the previous poll and in the current poll.
	previous, found map[string]bool
}

// NewGroup returns a Group of the given Sets, ignoring nil Sets, and logs their certificates. node is the Set from LoadNode: the
// certificate that this node presents to other nodes.
func NewGroup(log *slog.Logger, node *Set, others ...*Set) *Group {
	g := &Group{log: log, found: map[string]bool{}}
	for _, s := range append([]*Set{node}, others...) {
		if s != nil {
			g.sets = append(g.sets, s)
		}
	}
	g.logCertificates(time.Now())
	return g
}

// AddCRLs makes the Group reload f too, and call changed whenever a reload has changed the CRLs. AddCRLs must be called before
// Watch and Reload.
func (g *Group) AddCRLs(f *CRLFile, changed func()) {
	g.crls = f
	g.crlsChanged = changed
}

// Watch reloads the files at each interval until ctx is done.
func (g *Group) Watch(ctx context.Context, interval time.Duration) {
	t := time.NewTicker(interval)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case now := <-t.C:
			g.poll(now, false)
		}
	}
}

// Reload reloads the files immediately. Unlike Watch, Reload logs the result even if the result has not changed.
func (g *Group) Reload() { g.poll(time.Now(), true) }

func (g *Group) poll(now time.Time, requested bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.previous = g.found
	g.found = map[string]bool{}
	var changed, failed bool
	logFailure := func(message string, err error) {
		failed = true
		if requested {
			delete(g.previous, message+err.Error())
		}
		g.logOnce(slog.LevelError, message, err.Error(), "error", err)
	}
	// If the node's own certificate fails to reload, skip the other Sets that use the same file, because clients would most
	// likely refuse that certificate too. The node's Set is the first in g.sets.
	var refused string
	for _, s := range g.sets {
		if s.pairs[0].Cert == refused {
			continue
		}
		c, err := s.Reload()
		changed = changed || c
		if err == nil {
			continue
		}
		if s.node != "" {
			refused = s.pairs[0].Cert
		}
		logFailure("cannot reload certificates; the previous ones stay in use", err)
	}
	// Reload the CRLs after the Sets, so that a new CA and its CRL take effect in the same poll.
	if c, err := g.reloadCRLs(now); err != nil {
		logFailure("cannot reload the CRL file; the previous CRLs stay in use", err)
	} else if c {
		changed = true
	}
	g.logCertificates(now)
	if requested && !failed {
		g.log.Info("reloaded certificates", "changed", changed)
	}
}

func (g *Group) reloadCRLs(now time.Time) (changed bool, err error) {
	if g.crls == nil {
		return false, nil
	}
	changed, err = g.crls.reload()
	if changed {
		g.log.Info("loaded the CRL file", "file", g.crls.name)
		g.crlsChanged()
	}
	for _, expired := range g.crls.Expired(now) {
		g.logOnce(slog.LevelWarn, "a CRL has expired, so later revocations are unknown; replace the file", expired,
			"file", g.crls.name, "reason", expired)
	}
	return changed, err
}

// logOnce logs a record, unless the same message and key have already occurred in this poll or in the previous poll.
func (g *Group) logOnce(level slog.Level, message, key string, args ...any) {
	key = message + key
	if !g.previous[key] && !g.found[key] {
		g.log.Log(context.Background(), level, message, args...)
	}
	g.found[key] = true
}

func (g *Group) logCertificates(now time.Time) {
	for _, s := range g.sets {
		l := s.current.Load()
		for i, c := range l.certs {
			g.logCertificate(s.pairs[i].Cert, c.Leaf, firstExpiring(l.chains[i], now), now)
		}
		if l.nodeErr != nil {
			g.logOnce(slog.LevelError, "the certificate in cluster.tls.cert fails its check", string(l.certs[0].Leaf.Signature),
				"error", l.nodeErr)
		}
	}
}

// logCertificate logs the certificate in a file. expiring is the result of firstExpiring for its chain.
func (g *Group) logCertificate(file string, leaf, expiring *x509.Certificate, now time.Time) {
	log := func(level slog.Level, message string, args ...any) {
		g.logOnce(level, message, file+string(leaf.Signature), append([]any{"file", file}, args...)...)
	}
	expires := leaf.NotAfter.Format(time.RFC3339)
	log(slog.LevelInfo, "loaded a certificate", "subject", leaf.Subject.String(), "names", leaf.DNSNames, "expires", expires)
	switch {
	case now.Before(leaf.NotBefore):
		log(slog.LevelWarn, "certificate is not valid yet; check this machine's clock", "valid-from", leaf.NotBefore)
	case expiring == nil:
	case now.After(expiring.NotAfter):
		log(slog.LevelError, "certificate has expired, so new connections fail; replace the file, see `posthouse cert renew --help`",
			"subject", expiring.Subject.String(), "expired", expiring.NotAfter.Format(time.RFC3339))
	default:
		log(slog.LevelWarn, "certificate expires soon; replace the file, which is reloaded without a restart",
			"subject", expiring.Subject.String(), "left", expiring.NotAfter.Sub(now).Round(time.Minute))
	}
}
