package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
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
	name   string
	title  string // in the chart
	size   int
	bodies func(size int) [][]byte
	kinds  []string // the systems that run it
	run    func(l *load, length time.Duration) (sample, error)
	floors []floor
	setup  setup
	repeat int // runs per round, if more than one

	pipelined bool // the row measures a publisher with a window of stored messages, for which NATS has two modes

	rabbitModes []string // the modes that RabbitMQ tries, if it has several
}

// setup is how a row's cluster differs from the default one. RabbitMQ has only the default.
type setup struct {
	slowDisk bool // each sync takes syncDelay longer
	secure   bool // TLS for clients and between nodes, and a login
}

// runs returns how often each system runs the row.
func (r row) runs(o *options) int { return o.rounds * max(1, r.repeat) }

// floor is the worst result of Posthouse in one metric that does not yet count as a regression.
//
// Each floor is the published result (see "Regression floors" in test/README.md), made worse by the usual spread
// between runs. That spread is 15% for most results. It is a third for those that have varied more:
// the rates of publishing 1 KiB or more (except on the slow disk), the rates with subscribers, the p99.9 latency, and the idle CPU
// time. If lower is better for the metric, the spread is added instead of subtracted.
type floor struct {
	metric    metric
	against   string // if set, results are multiples of this system's result
	published float64
	spread    float64 // a fraction of published
}

const (
	usualSpread = 0.15
	wideSpread  = 1.0 / 3
)

// check reports whether value is within the floor, and describes the floor for the report.
func (f floor) check(value float64) (description string, met bool) {
	if f.metric.lower {
		limit := f.published * (1 + f.spread)
		return fmt.Sprintf("at most %.2f", limit), value <= limit
	}
	limit := f.published * (1 - f.spread)
	return fmt.Sprintf("at least %.2f", limit), value >= limit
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
	p50 = metric{"p50 latency", "p50 publish latency in ms; lower is better", true,
		func(s sample) float64 { return s.P50 }}
	medianFailover = metric{"median seconds", "median seconds to the next accepted publish; lower is better", true,
		func(s sample) float64 { return s.Failover }}
	worstFailover = metric{"worst seconds", "most seconds to the next accepted publish; lower is better", true,
		func(s sample) float64 { return s.WorstFailover }}
	p999 = metric{"p99.9 latency", "p99.9 publish latency in ms; lower is better", true,
		func(s sample) float64 { return s.P999 }}
	written = metric{"written per payload byte", "bytes written to disk per payload byte; lower is better", true,
		func(s sample) float64 { return s.Written }}
	cpu = metric{"CPU", "CPU of three nodes in % of a core; lower is better", true,
		func(s sample) float64 { return s.ServerCPU }}
)

func allRows() []row {
	const kib = 1 << 10
	json, random := bench.JSONBodies, bench.RandomBodies
	withNATS := []string{kindPosthouse, kindNATS}
	withNATSFsync := []string{kindPosthouse, kindNATSFsync}
	withBothNATS := []string{kindPosthouse, kindNATSFsync, kindNATS}
	publishModes := []string{modeDefaults, modeHighCredit, modeLinks, modeConnections}
	// Subscribers check the order of the messages, which is only guaranteed on a single publishing link.
	consumeModes := []string{modeDefaults, modeHighCredit}
	return []row{
		{
			name: "publish/128B/json", title: "Publish 128 B, JSON",
			size: 128, bodies: json, kinds: kinds, run: publishOnly, pipelined: true, rabbitModes: publishModes,
			floors: []floor{{rate, kindNATSFsync, 1.73, usualSpread}, {rate, kindNATS, 0.60, usualSpread}},
		},
		{
			name: "publish/128B/random", title: "Publish 128 B, random bytes",
			size: 128, bodies: random, kinds: kinds, run: publishOnly, pipelined: true, rabbitModes: publishModes,
			floors: []floor{{rate, kindNATSFsync, 1.36, usualSpread}, {rate, kindNATS, 0.76, usualSpread}},
		},
		{
			name: "publish/1KiB/json", title: "Publish 1 KiB, JSON",
			size: kib, bodies: json, kinds: kinds, run: publishOnly, pipelined: true, rabbitModes: publishModes,
			floors: []floor{{rate, kindNATSFsync, 1.83, wideSpread}, {rate, kindNATS, 0.88, wideSpread}},
		},
		{
			name: "publish/1KiB/random", title: "Publish 1 KiB, random bytes",
			size: kib, bodies: random, kinds: kinds, run: publishOnly, pipelined: true, rabbitModes: publishModes,
			floors: []floor{{rate, kindNATSFsync, 1.52, wideSpread}, {rate, kindNATS, 0.79, wideSpread}},
		},
		{
			name: "publish/16KiB/json", title: "Publish 16 KiB, JSON",
			size: 16 * kib, bodies: json, kinds: kinds, run: publishOnly, pipelined: true, rabbitModes: publishModes,
			floors: []floor{{rate, kindNATSFsync, 1.07, wideSpread}, {rate, kindNATS, 0.86, wideSpread}},
		},
		{
			name: "publish/16KiB/random", title: "Publish 16 KiB, random bytes",
			size: 16 * kib, bodies: random, kinds: kinds, run: publishOnly, pipelined: true, rabbitModes: publishModes,
			floors: []floor{{rate, kindNATSFsync, 1.69, wideSpread}, {rate, kindNATS, 1.08, wideSpread}},
		},
		{
			name: "consume/1KiB/1-sub", title: "Publish and consume 1 KiB, 1 subscriber",
			size: kib, bodies: json, kinds: kinds, run: consume(1), pipelined: true, rabbitModes: consumeModes,
			floors: []floor{{rate, kindNATSFsync, 2.02, wideSpread}},
		},
		{
			name: "consume/1KiB/10-subs", title: "Publish and consume 1 KiB, 10 subscribers",
			size: kib, bodies: json, kinds: kinds, run: consume(10), pipelined: true, rabbitModes: consumeModes,
			floors: []floor{{rate, kindNATSFsync, 2.51, wideSpread}},
		},
		{
			name: "consume/1KiB/tls", title: "Publish and consume 1 KiB, TLS and a login",
			size: kib, bodies: json, kinds: withBothNATS, run: consume(1), pipelined: true, setup: setup{secure: true},
			floors: []floor{{rate, kindNATSFsync, 2.00, wideSpread}},
		},
		{
			name: "steady/100", title: "Publish and consume 1 KiB, 100 per second",
			size: kib, bodies: json, kinds: withBothNATS, run: steady(100),
		},
		{
			name: "steady/1000", title: "Publish and consume 1 KiB, 1,000 per second",
			size: kib, bodies: json, kinds: withBothNATS, run: steady(1000),
		},
		{
			name: "replay/128B", title: "Replay a backlog of 128 B messages",
			size: 128, bodies: json, kinds: kinds, run: replay, rabbitModes: consumeModes,
			floors: []floor{{rate, kindNATS, 1.50, wideSpread}},
		},
		{
			name: "replay/1KiB", title: "Replay a backlog of 1 KiB messages",
			size: kib, bodies: json, kinds: kinds, run: replay, rabbitModes: consumeModes,
			floors: []floor{{rate, kindNATSFsync, 1.88, wideSpread}},
		},
		{
			name: "direct/128B", title: "Forward 128 B within a node, pre-settled",
			size: 128, bodies: json, kinds: withNATS, run: directRoute{}.run,
			floors: []floor{{rate, kindNATS, 0.78, wideSpread}},
		},
		{
			name: "direct/128B/remote/presettled", title: "Forward 128 B to another node, pre-settled",
			size: 128, bodies: json, kinds: withNATS, run: directRoute{hops: 1}.run,
			floors: []floor{{rate, kindNATS, 0.79, wideSpread}},
		},
		{
			name: "direct/128B/remote/unsettled", title: "Forward 128 B to another node, unsettled",
			size: 128, bodies: json, kinds: withNATS, run: directRoute{hops: 1, unsettled: true}.run,
			floors: []floor{{rate, kindNATS, 0.69, wideSpread}},
		},
		{
			name: "slow-disk/1-publisher", title: "Slow disk, 1 waiting publisher",
			size: kib, bodies: json, kinds: withNATSFsync, run: slowDisk(1), setup: setup{slowDisk: true},
			floors: []floor{{p50, kindNATSFsync, 0.64, usualSpread}},
		},
		{
			name: "slow-disk/64-publishers", title: "Slow disk, 64 waiting publishers",
			size: kib, bodies: json, kinds: withNATSFsync, run: slowDisk(64), setup: setup{slowDisk: true},
			floors: []floor{{rate, kindNATSFsync, 1.47, usualSpread}},
		},
		{
			name: "failover/kill", title: "Failover, leader killed",
			size: 128, bodies: json, kinds: withNATSFsync, run: failover(kill), repeat: failoversPerRound,
			floors: []floor{{medianFailover, "", 0.68, usualSpread}, {worstFailover, "", 0.68, usualSpread}},
		},
		{
			name: "failover/freeze", title: "Failover, leader frozen",
			size: 128, bodies: json, kinds: withNATSFsync, run: failover(freeze), repeat: failoversPerRound,
			floors: []floor{{medianFailover, "", 0.68, usualSpread}, {worstFailover, "", 0.68, usualSpread}},
		},
		{
			name: "sustained/1KiB", title: "Publish 1 KiB, sustained",
			size: kib, bodies: json, kinds: withNATSFsync, run: sustained, pipelined: true,
			floors: []floor{{p999, kindNATSFsync, 0.93, wideSpread}, {written, "", 3.24, usualSpread}},
		},
		{
			name: "idle", title: "Idle",
			size: 128, bodies: json, kinds: []string{kindPosthouse, kindNATSFsync, kindRabbitMQ}, run: idle,
			floors: []floor{{cpu, kindNATSFsync, 4.22, wideSpread}},
		},
	}
}

// participants returns those of the systems that run the row.
func (r row) participants(systems []*system) []*system {
	return slices.DeleteFunc(slices.Clone(systems), func(s *system) bool { return !slices.Contains(r.kinds, s.kind) })
}

// contenders returns each participant once for each of its modes.
func (r row) contenders(o *options, systems []*system) (contenders []contender) {
	for _, s := range r.participants(systems) {
		for _, mode := range r.modes(o, s.kind) {
			contenders = append(contenders, contender{s, mode})
		}
	}
	return contenders
}

// modes returns the modes in which a kind of system runs the row.
func (r row) modes(o *options, kind string) []string {
	isNATS := kind == kindNATS || kind == kindNATSFsync
	// A batch needs a window of two, because its first message is only confirmed when the second is sent.
	canBatch := r.pipelined && o.window > 1
	switch {
	case isNATS && canBatch:
		return []string{modeAsync, modeBatch}
	case kind == kindRabbitMQ && r.rabbitModes != nil:
		return r.rabbitModes
	}
	return []string{""}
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

// steady publishes at a fixed rate to one subscriber. Its results are the nodes' CPU time and the latency.
func steady(perSecond int) func(*load, time.Duration) (sample, error) {
	return func(l *load, length time.Duration) (sample, error) {
		if p, ok := l.cluster.(*posthouse); ok {
			if err := p.awaitBalance(); err != nil {
				return sample{}, err
			}
		}
		l.interval = time.Second / time.Duration(perSecond)
		return consume(1)(l, length)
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
	Mode    string   `json:"mode,omitempty"` // set if the system has several modes in the row
	Median  sample   `json:"median"`
	Samples []sample `json:"samples"`
	Error   string   `json:"error,omitempty"` // if set, the median is missing
}

// compare runs the selected rows. Within a row the systems take turns, and each round starts with a different one.
func compare(o *options, systems []*system) (*report, error) {
	rep := newReport(o, systems)
	done, total := 0, 0
	for _, r := range allRows() {
		if n := len(r.contenders(o, systems)); n > 0 && o.run.MatchString(r.name) {
			rep.rows = append(rep.rows, r)
			total += n * r.runs(o)
		}
	}
	if total == 0 {
		return nil, fmt.Errorf("-run %q matches no row of the selected systems; -help lists the rows", o.run)
	}
	if slices.ContainsFunc(rep.rows, func(r row) bool { return r.setup.slowDisk }) {
		if err := findStrace(); err != nil {
			return nil, err
		}
	}
	for _, r := range rep.rows {
		bodies, systems := r.bodies(r.size), r.contenders(o, systems)
		results := make([]result, len(systems))
		for round := range r.runs(o) {
			for turn := range systems {
				i := (round + turn) % len(systems)
				res := &results[i]
				res.Row, res.System, res.Mode = r.name, systems[i].name, systems[i].mode
				label := withMode(res.System, res.Mode)
				var s sample
				err := systems[i].withLoad(o, r.setup, fmt.Sprintf("%s.%d", r.name, round+1), bodies, func(l *load) (err error) {
					s, err = r.run(l, o.length)
					return err
				})
				done++
				if err != nil {
					res.Error = err.Error()
					progress("%d/%d %s, %s: FAILED: %v", done, total, r.name, label, err)
					continue
				}
				res.Samples = append(res.Samples, s)
				progress("%d/%d %s, %s: %s", done, total, r.name, label, s.summary())
			}
		}
		for _, res := range results {
			if res.Error == "" {
				res.Median = medians(res.Samples)
			}
			rep.add(res)
		}
	}
	rep.addRatios()
	return rep, nil
}
