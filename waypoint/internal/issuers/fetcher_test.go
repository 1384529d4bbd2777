package issuers

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/auth"
)

func TestWhenKeysAreFetched(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var commits atomic.Int64
		var down atomic.Bool
		guard := auth.NewGuard(auth.Config{})
		f := NewFetcher(Config{
			Guard: guard, Logger: slog.New(slog.DiscardHandler),
			Fetch: func(ctx context.Context, from Source) (Published, error) {
				if from.URL == "hangs" {
					<-ctx.Done()
				} else if down.Load() {
					return Published{}, errors.New("down \xff")
				}
				return Published{}, ctx.Err()
			},
			Commit: func(context.Context, string, Source, Published) error {
				commits.Add(1)
				return nil
			},
		})
		defer f.Lead(false)
		configure := func(url string) {
			state := auth.NewState()
			state.Issuers = map[string]*auth.Issuer{"corp": {URL: url}, "slow": {URL: "hangs"}, "static": {StaticKeys: true}}
			if err := guard.Update(state.Encode(), true); err != nil {
				t.Fatal(err)
			}
		}
		expect := func(when string, wait time.Duration, want int64) {
			t.Helper()
			synctest.Sleep(wait)
			if got := commits.Swap(0); got != want {
				t.Fatalf("%s: got %d commits, want %d", when, got, want)
			}
		}

		configure("first")
		expect("at a follower", time.Hour, 0)
		f.Lead(true)
		expect("at a new leader", 0, 1)
		configure("first")
		expect("after an unrelated change", 0, 0)
		configure("second")
		expect("after a change of the URL", 0, 1)
		expect("in an hour", time.Hour, 12)

		f.Refresh([]string{"corp", "static", "unknown"})
		expect("after an unknown key", 0, 1)
		for range 9 {
			f.Refresh([]string{"corp"})
			expect("after more unknown keys", time.Second, 0)
		}
		expect("ten seconds after the first", time.Second, 1)

		down.Store(true)
		expect("while the issuer is down", time.Hour, 0)
		if got := f.Fetches().Issuers; got["corp"].Error != "down \ufffd" || got["slow"].Error == "" {
			t.Errorf("got the outcomes %v", got)
		}
		registry := prometheus.NewRegistry()
		registry.MustRegister(f)
		if metrics, err := registry.Gather(); err != nil || metrics[0].Metric[0].Gauge.GetValue() != 3600 {
			t.Errorf("got %v, %v; want keys that are an hour old", metrics, err)
		}
		down.Store(false)
		expect("after its return", 10*time.Second, 1)
		if failure := f.Fetches().Issuers["corp"].Error; failure != "" {
			t.Errorf("the failure %q remains", failure)
		}

		f.Lead(false)
		expect("at a former leader", time.Hour, 0)
	})
}
