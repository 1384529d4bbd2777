package node

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

func TestG08DialsOutlastTheNameServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type response struct {
			delay time.Duration
			addr  string // empty: the lookup fails
		}
		var server atomic.Pointer[response]
		r := newResolver(slog.New(slog.DiscardHandler))
		defer r.close()
		r.lookup = func(ctx context.Context, host string) ([]string, error) {
			s := server.Load()
			select {
			case <-time.After(s.delay):
			case <-ctx.Done():
			}
			if s.addr == "" {
				return nil, &net.DNSError{Name: host, Err: "no such host"}
			}
			return []string{s.addr}, nil
		}
		for _, step := range []struct {
			name   string
			server response
			want   string
		}{
			{"the name does not exist yet", response{}, "no such host"},
			{"the lookup takes longer than the dial", response{4 * time.Second, "10.0.0.1"}, "no response"},
			{"the next dial has its result", response{4 * time.Second, "10.0.0.1"}, "10.0.0.1"},
			{"the name server is silent", response{delay: 40 * time.Second}, "10.0.0.1"},
			{"the name is withdrawn", response{}, "10.0.0.1"},
			{"the node has moved", response{time.Millisecond, "10.0.0.2"}, "10.0.0.2"},
		} {
			server.Store(&step.server)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			got, err := r.resolve(ctx, "b.example")
			cancel()
			if err != nil {
				got = []string{err.Error()}
			}
			if !strings.Contains(got[0], step.want) {
				t.Errorf("%s: got %v, want %s", step.name, got, step.want)
			}
			time.Sleep(time.Minute)
		}
	})
}

func TestDialTriesEveryAddress(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	r := newResolver(slog.New(slog.DiscardHandler))
	defer r.close()
	r.lookup = func(context.Context, string) ([]string, error) { return []string{"::1", "127.0.0.1"}, nil }
	_, port, _ := net.SplitHostPort(l.Addr().String())
	c, err := r.dial(t.Context(), "b.example:"+port)
	if err != nil {
		t.Fatal(err)
	}
	c.Close()
}

func TestListenWaitsForItsOwnName(t *testing.T) {
	noSuchHost := &net.DNSError{Name: "a.example", Err: "no such host"}
	for _, c := range []struct {
		name, address string
		err           error
		lasts         time.Duration
		want          string // empty: success
	}{
		{"late name", "a.example:7100", noSuchHost, time.Minute, ""},
		{"name of the previous pod", "a.example:7100", syscall.EADDRNOTAVAIL, time.Minute, ""},
		{"wrong name", "a.example:7100", noSuchHost, time.Hour, "no such host; check the name"},
		{"wrong IP address", "10.0.0.1:7100", syscall.EADDRNOTAVAIL, time.Second, "does not belong to this machine"},
		{"privileged port", "a.example:80", syscall.EACCES, time.Second, "CAP_NET_BIND_SERVICE"},
	} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			_, err := listenTCP(t.Context(), slog.New(slog.DiscardHandler), "amqp.listen", c.address,
				func(context.Context, string, string) (net.Listener, error) {
					if time.Since(start) < c.lasts {
						return nil, &net.OpError{Op: "listen", Err: c.err}
					}
					return nil, nil
				})
			if (err == nil) != (c.want == "") || (err != nil && !(errors.Is(err, c.err) && strings.Contains(err.Error(), c.want))) {
				t.Errorf("%s: got %v, want %q", c.name, err, c.want)
			}
		})
	}
}
