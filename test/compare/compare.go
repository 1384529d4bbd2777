package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/test/harness/payload"
)

// The kinds of system. Each Posthouse binary is a system of its own, and all others are named after their kind.
const (
	kindPosthouse = "posthouse"
	kindNATSFsync = "nats-fsync"
	kindNATS      = "nats"
	kindRabbitMQ  = "rabbitmq"
)

var kinds = []string{kindPosthouse, kindNATSFsync, kindNATS, kindRabbitMQ}

// row is one workload.
type row struct {
	name    string
	title   string // in the chart
	size    int
	bodies  func(size int) [][]byte
	kinds   []string // the systems that run it
	run     func(l *load, length time.Duration) (sample, error)
	targets []target
}

// target is a goal for Posthouse: a metric, as a multiple of another system's if against is set.
type target struct {
	metric  metric
	against string
	goal    float64
}

type metric struct {
	name    string
	caption string // in the chart
	lower   bool   // lower is better
	of      func(sample) float64
}

var (
	rate = metric{"rate", "messages per second; higher is better", false,
		func(s sample) float64 { return s.Rate }}
	p999 = metric{"p99.9 latency", "p99.9 publish latency in ms; lower is better", true,
		func(s sample) float64 { return s.P999 }}
	written = metric{"bytes written", "bytes written to disk per payload byte; lower is better", true,
		func(s sample) float64 { return s.Written }}
	cpu = metric{"CPU", "CPU of three nodes in % of a core; lower is better", true,
		func(s sample) float64 { return s.ServerCPU }}
)

func allRows() []row {
	const kib = 1 << 10
	json, random := payload.JSON, payload.Random
	faster := func(goal float64) []target { return []target{{rate, kindNATSFsync, goal}} }
	fasterThanBoth := append(faster(2.5), target{rate, kindNATS, 1})
	return []row{
		{"publish/128B/json", "Publish 128 B, JSON", 128, json, kinds, publishOnly, faster(3)},
		{"publish/128B/random", "Publish 128 B, random bytes", 128, random, kinds, publishOnly, faster(3)},
		{"publish/1KiB/json", "Publish 1 KiB, JSON", kib, json, kinds, publishOnly, fasterThanBoth},
		{"publish/1KiB/random", "Publish 1 KiB, random bytes", kib, random, kinds, publishOnly, fasterThanBoth},
		{"publish/16KiB/json", "Publish 16 KiB, JSON", 16 * kib, json, kinds, publishOnly, faster(1.5)},
		{"publish/16KiB/random", "Publish 16 KiB, random bytes", 16 * kib, random, kinds, publishOnly, faster(1.5)},
		{"consume/1KiB/1-sub", "Publish and consume 1 KiB, 1 subscriber", kib, json, kinds, consume(1), faster(2.5)},
		{"consume/1KiB/10-subs", "Publish and consume 1 KiB, 10 subscribers", kib, json, kinds, consume(10), faster(5)},
		{"replay/1KiB", "Replay a backlog of 1 KiB messages", kib, json, kinds, replay, faster(3)},
		{"direct/128B", "Forward 128 B without storing", 128, json, []string{kindPosthouse, kindNATS}, direct,
			[]target{{rate, kindNATS, 0.6}}},
		{"sustained/1KiB", "Publish 1 KiB, sustained", kib, json, []string{kindPosthouse, kindNATSFsync}, sustained,
			[]target{{p999, kindNATSFsync, 1}, {written, "", 4}}},
		{"idle", "Idle", 128, json, []string{kindPosthouse, kindNATSFsync, kindRabbitMQ}, idle,
			[]target{{cpu, kindNATSFsync, 3}}},
	}
}

// participants returns those of the systems that run the row.
func (r row) participants(systems []*system) []*system {
	return slices.DeleteFunc(slices.Clone(systems), func(s *system) bool { return !slices.Contains(r.kinds, s.kind) })
}

// publishOnly publishes to a durable subscription that has no subscriber.
func publishOnly(l *load, length time.Duration) (sample, error) {
	if err := l.createTopic(1); err != nil {
		return sample{}, err
	}
	s, err := l.measure(func() (int, error) { return l.publish(noLimit, length) })
	if err != nil {
		return s, err
	}
	return s, l.verifyAll(1, 0)
}

// sustainedFactor makes the sustained row take 45 seconds by default.
const sustainedFactor = 15

// sustained publishes for long enough to include flushes, compactions and snapshots.
func sustained(l *load, length time.Duration) (sample, error) {
	if p, ok := l.cluster.(*posthouse); ok {
		if err := p.awaitBalance(); err != nil {
			return sample{}, err
		}
	}
	return publishOnly(l, sustainedFactor*length)
}

// consume publishes to attached subscribers. A message counts once, when all subscribers have received it.
func consume(subscriptions int) func(*load, time.Duration) (sample, error) {
	return func(l *load, length time.Duration) (sample, error) {
		err := l.createTopic(subscriptions)
		for i := 0; i < subscriptions && err == nil; i++ {
			err = l.subscribe(i, l.newReader())
		}
		if err != nil {
			return sample{}, err
		}
		s, err := l.measure(func() (int, error) {
			n, err := l.publish(noLimit, length)
			if err != nil {
				return n, err
			}
			return n, l.waitReceived(n)
		})
		if err != nil {
			return s, err
		}
		return s, l.verifyAll(subscriptions, l.published)
	}
}

// replay consumes a backlog from the page cache: 90,000 messages by default.
func replay(l *load, length time.Duration) (sample, error) {
	if err := l.createTopic(1); err != nil {
		return sample{}, err
	}
	n, err := l.publish(int(30_000*length.Seconds()), noLimit)
	if err != nil {
		return sample{}, err
	}
	s, err := l.measure(func() (int, error) {
		if err := l.subscribe(0, l.newReader()); err != nil {
			return 0, err
		}
		return n, l.waitReceived(n)
	})
	if err != nil {
		return s, err
	}
	return s, l.verifyAll(1, n)
}

// direct publishes to one subscriber without storage or acknowledgements. Every message must arrive.
func direct(l *load, length time.Duration) (sample, error) {
	send, err := l.cluster.(directCluster).direct(l.ctx, l.newReader())
	if err != nil {
		return sample{}, err
	}
	return l.measure(func() (int, error) {
		for start := time.Now(); l.published%256 != 0 || time.Since(start) < length; {
			if err := l.sendNext(send); err != nil {
				return 0, err
			}
		}
		return l.published, l.waitReceived(l.published)
	})
}

// idle measures a cluster with one attached subscriber and no messages.
func idle(l *load, length time.Duration) (sample, error) {
	if err := l.createTopic(1); err != nil {
		return sample{}, err
	}
	if err := l.subscribe(0, l.newReader()); err != nil {
		return sample{}, err
	}
	time.Sleep(5 * length) // until the work after a start, such as balancing the leaders, has ended
	return l.measure(func() (int, error) {
		time.Sleep(length)
		return 0, nil
	})
}

// result is one system's result in one row.
type result struct {
	Row     string   `json:"row"`
	System  string   `json:"system"`
	Median  sample   `json:"median"`
	Samples []sample `json:"samples"`
	Error   string   `json:"error,omitempty"` // if set, the median is missing
}

// compare runs the selected rows. Within a row the systems take turns, and each round starts with a different one.
func compare(o *options, systems []*system) (*report, error) {
	rep := newReport(o, systems)
	done, total := 0, 0
	for _, r := range allRows() {
		if n := len(r.participants(systems)); n > 0 && o.run.MatchString(r.name) {
			rep.rows = append(rep.rows, r)
			total += n * o.rounds
		}
	}
	if total == 0 {
		return nil, fmt.Errorf("-run %q matches no row of the selected systems; -help lists the rows", o.run)
	}
	for _, r := range rep.rows {
		bodies, systems := r.bodies(r.size), r.participants(systems)
		results := make([]result, len(systems))
		for round := range o.rounds {
			for turn := range systems {
				i := (round + turn) % len(systems)
				res := &results[i]
				res.Row, res.System = r.name, systems[i].name
				var s sample
				err := systems[i].withLoad(o, fmt.Sprintf("%s.%d", r.name, round+1), bodies, func(l *load) (err error) {
					s, err = r.run(l, o.length)
					return err
				})
				done++
				if err != nil {
					res.Error = err.Error()
					progress("%d/%d %s, %s: FAILED: %v", done, total, r.name, res.System, err)
					continue
				}
				res.Samples = append(res.Samples, s)
				progress("%d/%d %s, %s: %s messages/s, %s%% CPU",
					done, total, r.name, res.System, number(s.Rate), number(s.ServerCPU))
			}
		}
		for _, res := range results {
			if res.Error == "" {
				res.Median = medians(res.Samples)
			}
			rep.Results = append(rep.Results, res)
		}
	}
	rep.addRatios()
	return rep, nil
}
