package admin

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"time"
)

// PathBackup is the path of Backup.
const PathBackup = "/v1/backup"

// Backup starts a backup of the whole cluster on a member, and returns the backup as a stream, which the caller must close. Use
// package waypoint/backup to read and verify the stream. A backup is complete only if it passes that verification.
//
// The member releases its snapshot when the stream is closed, or has not been read for a minute.
func (c *Client) Backup(ctx context.Context) (io.ReadCloser, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	s := &backupStream{timeout: c.Timeout, cancel: cancel}
	defer s.watch(context.DeadlineExceeded)()
	var err error
	if s.body, err = c.send(ctx, http.MethodPost, PathBackup, nil); err != nil {
		cancel(nil)
		return nil, err
	}
	return s, nil
}

// backupStream is a response body whose reads time out.
type backupStream struct {
	body    io.ReadCloser
	timeout time.Duration
	cancel  context.CancelCauseFunc
}

// watch cancels the request with the given error after s.timeout, unless stop is called first.
func (s *backupStream) watch(cause error) (stop func()) {
	if s.timeout == 0 {
		return func() {}
	}
	timer := time.AfterFunc(s.timeout, func() { s.cancel(cause) })
	return func() { timer.Stop() }
}

func (s *backupStream) Read(b []byte) (int, error) {
	defer s.watch(fmt.Errorf("the node has sent nothing for %v", s.timeout))()
	return s.body.Read(b)
}

func (s *backupStream) Close() error {
	s.cancel(nil)
	return s.body.Close()
}
