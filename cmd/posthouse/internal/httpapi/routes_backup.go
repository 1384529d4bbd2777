package httpapi

import (
	"context"
	"errors"
	"net/http"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/inspect"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const backupContentType = "application/octet-stream"

func addBackupRoutes(api *server, a *waypoint.Admin, in *inspect.Service) {
	route(api, "POST "+admin.PathBackup, auth.Administrator, operation{
		id: "create-backup", summary: "Stream a backup of the cluster", errors: []int{429, 503}, openToBackup: true,
		description: "Only a member serves it, one at a time, and only with a quorum. The stream holds all stored messages and " +
			"the users' password verifiers. It is complete only if `posthouse backup verify` accepts it. The node ends it if " +
			"the caller stops reading for a minute. The role `backup` may call it too.",
		response: map[string]*huma.MediaType{backupContentType: {Schema: &huma.Schema{Type: huma.TypeString, Format: "binary"}}},
	}, func(ctx context.Context, _ struct{}) (func(huma.Context), error) {
		b, err := a.Backup(ctx, in.Node().Version)
		return func(ctx huma.Context) { api.streamBackup(ctx, b) }, err
	})
}

// streamBackup sends a backup. The stream is aborted if the caller loses the permission to create backups.
func (s *server) streamBackup(hctx huma.Context, b *waypoint.Backup) {
	_, w := humago.Unwrap(hctx)
	w.Header().Set("Content-Type", backupContentType)
	w.Header().Set("Cache-Control", "no-store")
	ctx, cancel := context.WithCancelCause(hctx.Context())
	defer cancel(nil)
	controller := http.NewResponseController(w)
	err := b.Send(ctx, writerFunc(func(p []byte) (int, error) {
		if c := callerOf(ctx); c.login.Revoked() != nil || !s.guard.User(c.permissions.User).MayBackUp() {
			cancel(errors.New("the caller may no longer create a backup"))
		}
		n, err := w.Write(p)
		if err == nil {
			err = controller.Flush()
		}
		return n, err
	}))
	if err != nil {
		s.audit(ctx, auth.Administrator, nil, err)
		panic(http.ErrAbortHandler) // Break the connection, so that a client such as curl does not take the partial backup for a success.
	}
}

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }
