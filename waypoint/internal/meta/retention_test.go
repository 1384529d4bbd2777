package meta

import (
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// retainOnly applies a policy with one rule, which retains messages.
func (c *cluster) retainOnly(pattern string, bytes uint64) {
	c.t.Helper()
	policy := model.Policy{Rules: []model.Rule{{Pattern: pattern, RetainBytes: bytes}}}
	if err := send(c.sim, c.client, &pb.SetPolicyRequest{Policy: policy.Encode()}); err != nil {
		c.t.Fatal(err)
	}
}

// history returns the subscription that retains a pattern, or nil.
func (c *cluster) history(pattern string) *Subscription {
	for _, s := range c.machine().retentions() {
		if s.Address == pattern {
			return s
		}
	}
	return nil
}

// widenWithoutInheriting replaces a rule for news.eu with one for news.#, whose seek the shard refuses.
func (c *cluster) widenWithoutInheriting() {
	c.t.Helper()
	c.retainOnly("news.eu", 20*mib)
	c.until("the first history is active", func() bool { return c.history("news.eu").State == Active })
	c.shards.failSeeks(rpc.Errorf("amqp:precondition-failed", "cannot be replayed"))
	c.retainOnly("news.#", 20*mib)
}

func TestRefusedSeekOfAHistoryIsLoggedOnceAndRepeated(t *testing.T) {
	var warnings atomic.Int32
	countWarnings := logWriter(func(line []byte) {
		if strings.Contains(string(line), "pattern=news.#") && strings.Contains(string(line), "cannot be replayed") {
			warnings.Add(1)
		}
	})
	config := func(c *Config) { c.Logger = slog.New(slog.NewTextHandler(countWarnings, nil)) }
	inCluster(t, 1, config, func(t *testing.T, c *cluster) {
		c.widenWithoutInheriting()
		time.Sleep(5 * time.Second)
		if c.history("news.eu") == nil || c.history("news.#") == nil {
			t.Fatal("a history was removed before the new one had inherited")
		}
		if seeks := c.shards.failSeeks(nil); seeks < 2 || seeks > 6 || warnings.Load() != 1 {
			t.Errorf("got %d seeks and %d warnings in 5 s, want a seek per second and one warning", seeks, warnings.Load())
		}
		c.until("the old history is gone", func() bool { return c.history("news.eu") == nil })
		if state := c.history("news.#").State; state != Active {
			t.Errorf("the new history is %v, want active", state)
		}
	})
}

func TestG06LimitsOfAHistoryChangeWhileItInherits(t *testing.T) {
	inCluster(t, 1, nil, func(t *testing.T, c *cluster) {
		c.widenWithoutInheriting()
		c.retainOnly("news.#", 10*mib)
		s := c.history("news.#")
		if cur, _ := c.shards.cursor(s.ID); s.State != Creating || cur.limits.MaxBytes != 10*mib {
			t.Errorf("the history is %v, and its shard limits it to %d bytes; want creating and 10 MiB", s.State, cur.limits.MaxBytes)
		}
	})
}
