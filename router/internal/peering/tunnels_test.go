package peering

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/internal/wire"
)

func TestConnectorLogsARefusalThatFollowsAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		ps := &Peers{local: &wire.Local{Logger: slog.New(slog.NewTextHandler(&log, nil))}}
		peerStarts := time.Now().Add(time.Minute)
		ps.cfg.Dial = func(context.Context, Peer) (net.Conn, error) {
			if time.Now().Before(peerStarts) {
				return nil, &net.OpError{Op: "dial", Err: errors.New("host is down")}
			}
			return nil, errors.New("unknown authority")
		}
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		ps.runConnector(ctx, Connector{Address: "peer:7101"})

		for _, cause := range []string{"host is down", "unknown authority"} {
			if n := strings.Count(log.String(), cause); n != 1 {
				t.Errorf("%q is logged %d times, want once:\n%s", cause, n, &log)
			}
		}
	})
}
