package leader

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func postponingDrops(c *Config) { c.FeatureLevel = func() uint32 { return storage.SafeDefaultsLevel } }

// subscribeCrowd creates n subscriptions to one address, and returns the ID of the first.
func (ts *testShard) subscribeCrowd(address string, n int, limits model.Limits) uint64 {
	first := ts.subs + 1
	req := new(pb.UpdateCursorsRequest)
	for range n {
		ts.subs++
		req.Start = append(req.Start,
			&pb.StartCursor{Sub: ts.subs, Address: address, Owner: "me", Name: fmt.Sprint("s", ts.subs), Limits: limits.Encode()})
	}
	ts.request(req, nil)
	return first
}

// publishSteadily publishes n messages, ten per second.
func (a *fakeClient) publishSteadily(address string, n int) {
	for range n {
		a.publish(address, "x")
		a.ts.sleep(100 * time.Millisecond)
	}
}

// A subscription in a crowd gets the same messages and requests as one that is alone, whose drops are never postponed.
func TestG06PostponedDropsLookImmediate(t *testing.T) {
	for seed := range uint64(40) {
		withShard(t, postponingDrops, func(t *testing.T, ts *testShard) {
			const beat = 200 * time.Millisecond
			r := rand.New(rand.NewPCG(seed, 0))
			randomLimits := func() model.Limits {
				return model.Limits{
					MaxMessages:      r.Uint64N(2) * (1 + r.Uint64N(12)),
					MaxBytes:         r.Uint64N(2) * (300 + r.Uint64N(3000)),
					MaxAgeMS:         r.Uint64N(2) * (200*r.Uint64N(20) + 100), // between two beats
					KeepDroppedMS:    r.Uint64N(2) * 3_600_000,
					KeepDroppedBytes: 1 << 20,
				}
			}
			limits := randomLimits()
			crowded, alone := ts.subscribeCrowd("crowded", shard.MinPostponingCursors, limits), ts.subscribe("alone", limits)
			p := ts.connect("publisher", 1)
			var gen uint64
			var story []string
			compare := func(name string, observe func(sub uint64) string) {
				story = append(story, name)
				if got, want := observe(crowded), observe(alone); got != want {
					t.Fatalf("seed %d: %s:\n got %s\nwant %s", seed, strings.Join(story, ", "), got, want)
				}
			}
			for range 150 {
				ts.sleep(beat)
				switch r.IntN(40) {
				case 0:
					compare("stats", func(sub uint64) string {
						s := ts.stats(sub)
						return fmt.Sprint(s.Messages, s.Bytes, s.Causes, s.Unreported, s.OldestAgeMs, stalledBy(s))
					})
				case 1, 2:
					req := &pb.PeekRequest{Count: 100}
					if r.IntN(2) == 0 {
						req.Dropped = new(pb.DropFilter)
					}
					compare("peek", func(sub uint64) (text string) {
						req.Sub = sub
						out := new(pb.PeekResponse)
						ts.request(req, out)
						for _, m := range out.Messages {
							text += fmt.Sprintf("%d:%s ", (m.Seq+1)/2, m.Cause) // the two addresses take turns
						}
						return text
					})
				case 3:
					limits.MaxMessages = randomLimits().MaxMessages
					compare(fmt.Sprint("max-messages ", limits.MaxMessages), func(sub uint64) string {
						ts.setLimits(sub, limits)
						return fmt.Sprint(ts.cursor(sub).Backlog, ts.dropCauses(sub))
					})
				case 4:
					gen++
					compare("attach", func(sub uint64) string {
						c := ts.connect("consumer", gen*100+sub)
						c.attach(attachment{sub: sub, gen: gen})
						defer c.send(&pb.Detach{Sub: sub, Gen: gen})
						return fmt.Sprint(ts.cursor(sub).Backlog, ts.cursor(sub).Gap.Causes)
					})
				case 5:
					story = append(story, "failover")
					ts.restart()
					p = ts.reconnect(p)
				case 6:
					compare("purge", func(sub uint64) string {
						ts.dropMessages(&pb.DropMessagesRequest{Sub: sub, Through: ts.machine.LastSeq()})
						return ts.dropCauses(sub)
					})
				default:
					body := strings.Repeat("x", 1+r.IntN(300))
					p.publish("crowded", body)
					p.publish("alone", body)
				}
			}
		})
	}
}

func TestAbsentSubscribersDropInRareBoundedCommands(t *testing.T) {
	const crowd, messages = 500, 200
	for cause, limits := range map[string]model.Limits{
		"max-messages": {MaxMessages: 10}, "max-bytes": {MaxBytes: 10 * shard.MessageBytes(1)}, "max-age": {MaxAgeMS: 1050},
	} {
		configure := func(c *Config) {
			postponingDrops(c)
			c.CommandBytes = 32 << 10
		}
		withShard(t, configure, func(t *testing.T, ts *testShard) {
			sub := ts.subscribeCrowd("news", crowd, limits)
			ts.connect("r1", 1).publishSteadily("news", messages)
			ts.sleep(30 * time.Second)
			total := 0
			for _, cmd := range ts.raft.all() {
				drops := len(cmd.Drop) + len(cmd.Evict)
				if total += drops; drops > crowd/4 {
					t.Fatalf("%s: one command has %d drops", cause, drops)
				}
			}
			if total > 7*crowd {
				t.Errorf("%s: %d operations for %d subscriptions", cause, total, crowd)
			}
			want := fmt.Sprint(cause, ":", messages-10)
			if limits.MaxAgeMS > 0 {
				want = fmt.Sprint(cause, ":", messages)
			}
			if got := ts.dropCauses(sub); got != want {
				t.Errorf("without a request, the subscription dropped %s, want %s", got, want)
			}
		})
	}
}

// withPendingDrops runs test when a subscription with a max-messages of 10 has its first 3 drops pending.
func withPendingDrops(t *testing.T, configure func(*Config), test func(t *testing.T, ts *testShard, p *fakeClient, sub uint64)) {
	withShard(t, func(c *Config) {
		postponingDrops(c)
		if configure != nil {
			configure(c)
		}
	}, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeCrowd("news", shard.MinPostponingCursors, model.Limits{MaxMessages: 10})
		p := ts.connect("r1", 1)
		p.publishSteadily("news", 10)
		ts.sleep(time.Second)
		p.publishSteadily("news", 3)
		if got := ts.cursor(sub).Backlog.Messages; got != 13 {
			t.Fatalf("the stored backlog has %d messages, want 13", got)
		}
		test(t, ts, p, sub)
	})
}

func TestG18PendingDropsShowInConditionsAndMetrics(t *testing.T) {
	registry := prometheus.NewRegistry()
	withPendingDrops(t, func(c *Config) { c.Registerer = registry }, func(t *testing.T, ts *testShard, _ *fakeClient, sub uint64) {
		if dropping, _ := ts.leader.Dropping(); len(dropping) != shard.MinPostponingCursors {
			t.Errorf("dropping: %v", dropping)
		}
		if !ts.cursor(sub).Status.AtLimit {
			t.Error("the alarm is not raised")
		}
		families, err := registry.Gather()
		if err != nil {
			t.Fatal(err)
		}
		var backlog float64
		for _, f := range families {
			if strings.HasSuffix(f.GetName(), "subscription_backlog_messages") {
				backlog = f.Metric[0].Gauge.GetValue()
			}
		}
		if backlog != 10 {
			t.Errorf("the metrics show a backlog of %v, want 10", backlog)
		}
		ts.machine.EachDiskUse(func(use shard.DiskUse) {
			if want := 10 * shard.MessageBytes(1); use.Backlog != want {
				t.Errorf("the disk use shows a backlog of %d bytes, want %d", use.Backlog, want)
			}
		})
	})
}

func TestG06WhatAppliesPendingDrops(t *testing.T) {
	for name, act := range map[string]func(ts *testShard, sub uint64){
		"seek": func(ts *testShard, sub uint64) {
			ts.request(&pb.SeekRequest{Sub: sub, To: "latest", DryRun: true}, nil)
		},
		"edit": func(ts *testShard, sub uint64) {
			ts.request(&pb.RebindRequest{Sub: sub, Address: "other", Version: 1}, nil)
		},
		"find": func(ts *testShard, _ uint64) { ts.request(&pb.FindRequest{Address: "news", Seq: 1}, nil) },
		"preview": func(ts *testShard, sub uint64) {
			ts.request(&pb.DryRunDropRequest{Drop: &pb.DropMessagesRequest{Sub: sub, Seq: 1}}, nil)
		},
		"higher limit": func(ts *testShard, sub uint64) { ts.setLimits(sub, model.Limits{MaxMessages: 100}) },
		"failover": func(ts *testShard, _ uint64) {
			ts.restart()
			ts.sleep(time.Second)
		},
		"low disk space": func(ts *testShard, _ uint64) {
			ts.pressure.Store(&rpc.Pressure{Level: rpc.LevelWarn, Reason: model.ReasonDisk})
			ts.sleep(500 * time.Millisecond)
		},
	} {
		withPendingDrops(t, nil, func(t *testing.T, ts *testShard, _ *fakeClient, sub uint64) {
			act(ts, sub)
			if got := ts.dropCauses(sub); got != "max-messages:3" {
				t.Errorf("%s: dropped %q, want max-messages:3", name, got)
			}
		})
	}
}

func TestG06SharedLinkAppliesPendingDrops(t *testing.T) {
	withPendingDrops(t, nil, func(t *testing.T, ts *testShard, p *fakeClient, sub uint64) {
		share := &pb.CursorLimits{Sub: sub, Shared: true, Limits: model.Limits{MaxMessages: 10}.Encode()}
		ts.request(&pb.UpdateCursorsRequest{Limits: []*pb.CursorLimits{share}}, nil)
		p.publishSteadily("news", 2)
		pending := ts.cursor(sub).Backlog.Messages - 10
		c := ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		if got := c.deliveries(); pending != 2 || len(got) != 10 || got[0].Seq != 6 {
			t.Errorf("with %d pending drops, the link got %v, want 6 to 15", pending, got)
		}
	})
}

// The message expires while it is the oldest, although the messages before it are still stored.
func TestG06MessageWithATTLEndsThePostponement(t *testing.T) {
	withPendingDrops(t, nil, func(t *testing.T, ts *testShard, p *fakeClient, sub uint64) {
		p.publish("news", withTTL(1500*time.Millisecond))
		p.publishSteadily("news", 9)
		ts.sleep(2 * time.Second)
		p.publish("news", "x")
		if got := ts.stats(sub).Causes; got["expired"] != 1 || got["max-messages"] != 13 {
			t.Errorf("dropped %v, want 1 expired and 13 for max-messages", got)
		}
	})
}

func TestG06MessageWithATTLExpiresAfterARestart(t *testing.T) {
	withShard(t, postponingDrops, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeCrowd("news", shard.MinPostponingCursors, model.Limits{MaxMessages: 10})
		p := ts.connect("r1", 1)
		p.publishSteadily("news", 2)
		p.publish("news", withTTL(3*time.Second))
		p.publishSteadily("news", 7)
		ts.restart()
		p = ts.reconnect(p)
		p.publish("news", "x")
		ts.sleep(500 * time.Millisecond)
		p.publish("news", "x")
		ts.sleep(3 * time.Second)
		p.publish("news", "x")
		if got := ts.stats(sub).Causes; got["expired"] != 1 || got["max-messages"] != 2 {
			t.Errorf("dropped %v, want 1 expired and 2 for max-messages", got)
		}
	})
}

func TestG19PendingDropsDoNotStopAnUnboundedBacklog(t *testing.T) {
	var survey atomic.Pointer[DiskSurvey]
	configure := func(c *Config) {
		postponingDrops(c)
		c.DiskSurvey = survey.Load
	}
	withShard(t, configure, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeCrowd("news", shard.MinPostponingCursors, model.Limits{MaxAgeMS: 1050})
		p := ts.connect("r1", 1)
		p.publishSteadily("news", 40)
		stop := 20 * shard.MessageBytes(1)
		if got := ts.cursor(sub).DiskBytes; got < stop {
			t.Fatalf("the stored backlog has %d bytes, want at least %d", got, stop)
		}
		for range 3 {
			survey.Store(&DiskSurvey{StopUnbounded: stop, ResumeUnbounded: stop})
			p.publish("news", "x")
		}
		if limit := ts.cursor(sub).Status.DiskLimit; limit != 0 {
			t.Errorf("the backlog is stopped at %d bytes", limit)
		}
		ts.sleep(500 * time.Millisecond)
		if got := ts.cursor(sub).DiskBytes; got >= stop {
			t.Errorf("the stored backlog still has %d bytes, want less than %d", got, stop)
		}
	})
}

// Each hole adds a range to the pending drops, and one command may have to carry those of every subscription.
func TestG15HolesEndThePostponement(t *testing.T) {
	withShard(t, postponingDrops, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeCrowd("news", shard.MinPostponingCursors, model.Limits{MaxMessages: 20, MaxBytes: 20_000})
		p := ts.connect("r1", 1)
		p.publishSteadily("news", 25)
		if got := ts.machine.Postponed(sub); got != model.CauseMaxMessages {
			t.Fatalf("the postponed limit is %v, want max-messages", got)
		}
		for range 12 {
			p.publish("news", strings.Repeat("x", 20_001))
			p.publish("news", "x")
		}
		if cur := ts.cursor(sub); cur.Backlog.Messages != 20 {
			t.Errorf("with %d holes, the stored backlog has %d messages, want 20", cur.Ranges, cur.Backlog.Messages)
		}
	})
}

func TestDropsAreNotPostponedBeforeTheUpgradeIsFinished(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeCrowd("news", shard.MinPostponingCursors, model.Limits{MaxMessages: 10})
		ts.connect("r1", 1).publishSteadily("news", 13)
		if got := ts.dropCauses(sub); got != "max-messages:3" {
			t.Errorf("dropped %q, want max-messages:3", got)
		}
	})
}
