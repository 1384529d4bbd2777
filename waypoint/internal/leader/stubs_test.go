package leader

import (
	"context"
	"log/slog"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// withStubs fills in what a node provides and the test has not set.
func withStubs(c Config) Config {
	if c.DispatchBudget == nil {
		c.DispatchBudget = NewDispatchBudget(128 << 20)
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Mover == nil {
		c.Mover = noMover{}
	}
	if c.FeatureLevel == nil {
		c.FeatureLevel = func() uint32 { return pb.BaseVersion }
	}
	if c.Events == nil {
		c.Events = func(rpc.Event) {}
	}
	if c.DiskSurvey == nil {
		c.DiskSurvey = func() *DiskSurvey { return nil }
	}
	if c.ShortOfLog == nil {
		c.ShortOfLog = func() bool { return false }
	}
	if c.DiskShare == nil {
		c.DiskShare = func() *DiskShare { return nil }
	}
	if c.UploadSpace == nil {
		c.UploadSpace = func() *UploadSpace { return nil }
	}
	if c.DropAllowance == nil {
		c.DropAllowance = func() *DropAllowance { return nil }
	}
	if c.DropQuota == nil {
		c.DropQuota = func(string) uint64 { return model.Unlimited }
	}
	if c.Volume == nil {
		c.Volume = func() uint64 { return 0 }
	}
	if c.Pressure == nil {
		c.Pressure = func() rpc.Pressure { return rpc.Pressure{} }
	}
	return c
}

// noMover is a Mover for which no address has a dead-letter address.
type noMover struct{}

func (noMover) IsDeadLetterAddress(string) bool { return false }

func (noMover) DeadLetterAddress(string, model.Cause) string { return "" }

func (noMover) CheckDeadLetter(*shard.Cursor, string, string, model.Cause) error { return nil }

func (noMover) Move(_ context.Context, messages []MovedMessage) []error {
	return make([]error, len(messages))
}
