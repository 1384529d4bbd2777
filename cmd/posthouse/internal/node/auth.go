package node

import (
	"context"
	"fmt"
	"log/slog"
	"os"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/loglimit"
)

// openGuard creates the audit log and the node's auth.Guard, which authenticates and authorizes clients and routers.
func (n *Node) openGuard(registry prometheus.Registerer, createsAdmin bool) error {
	audit := slog.New(allLevels{n.log.Handler()}).With("part", "audit")
	if name := n.cfg.Log.AuditFile; name != "" {
		file, err := os.OpenFile(name, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
		if err != nil {
			return fmt.Errorf("log.audit-file: %w; its directory must exist and be writable", err)
		}
		limited := loglimit.New(withFallback{slog.NewJSONHandler(file, nil), audit.Handler()})
		n.auditFile = &auditFile{file: file, limited: limited}
		audit = slog.New(limited)
	}
	var firstAdmin string
	if createsAdmin {
		firstAdmin = n.cfg.Auth.AdminUser
	}
	cfg := auth.Config{
		Node: n.cfg.Node, Required: n.cfg.Auth.Required, Members: n.cfg.TrustedRouters(), FirstAdmin: firstAdmin,
		Audit: audit, Registerer: registry,
	}
	if n.clientCRLs != nil {
		cfg.CheckCRLs = n.clientCRLs.Check
		n.certGroup.AddCRLs(n.clientCRLs, func() { n.guard.CRLsChanged() })
	}
	n.guard = auth.NewGuard(cfg)
	if settings := n.cfg.Unprotected(); len(settings) > 0 {
		n.log.Warn("insecure is set: other machines can reach this node without TLS or without a login", "settings", settings)
	}
	return nil
}

// auditFile is the open log.audit-file.
type auditFile struct {
	file    *os.File
	limited *loglimit.Handler
}

func (f *auditFile) Close() error {
	f.limited.Flush()
	return f.file.Close()
}

// allLevels is a handler that ignores log.level, so that the setting cannot silence the audit log.
type allLevels struct{ slog.Handler }

func (allLevels) Enabled(context.Context, slog.Level) bool { return true }

func (h allLevels) WithAttrs(attrs []slog.Attr) slog.Handler {
	return allLevels{h.Handler.WithAttrs(attrs)}
}

// withFallback is a handler that passes a record to fallback if the embedded Handler fails, for example on a full disk.
type withFallback struct {
	slog.Handler
	fallback slog.Handler
}

func (h withFallback) Handle(ctx context.Context, r slog.Record) error {
	err := h.Handler.Handle(ctx, r.Clone())
	if err == nil {
		return nil
	}
	r.AddAttrs(slog.String("audit-file-error", err.Error()))
	return h.fallback.Handle(ctx, r)
}

func (h withFallback) WithAttrs(attrs []slog.Attr) slog.Handler {
	return withFallback{h.Handler.WithAttrs(attrs), h.fallback.WithAttrs(attrs)}
}
