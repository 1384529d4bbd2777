package meta

import (
	"log/slog"

	"golang.org/x/time/rate"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// withStubs fills in what a node provides and the test has not set.
func withStubs(c Config) Config {
	if c.Audit == nil {
		c.Audit = func(auth.Actor, string, ...any) {}
	}
	if c.DeletionLimiter == nil {
		c.DeletionLimiter = func(string) *rate.Limiter { return rate.NewLimiter(rate.Inf, 0) }
	}
	if c.Removed == nil {
		c.Removed = func(string) bool { return false }
	}
	if c.Placed == nil {
		c.Placed = func() bool { return false }
	}
	if c.Trusts == nil {
		c.Trusts = func(string) bool { return true }
	}
	if c.FeatureLevel == nil {
		c.FeatureLevel = func() uint32 { return pb.BaseVersion }
	}
	if c.Events == nil {
		c.Events = func(rpc.Event) {}
	}
	if c.DiskPressure == nil {
		c.DiskPressure = func(uint32) bool { return false }
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return c
}
